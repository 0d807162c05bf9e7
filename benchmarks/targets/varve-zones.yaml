# A local Varve cluster in three zones, with TLS. One process in the first zone has all roles but the ingesters'.
kind: varve
binary: bin/varve
files:
  bucket.yaml: "{type: FILESYSTEM, config: {directory: '{{dir}}/data/bucket'}}"
  secret: bm90IGEgc2VjcmV0OiBvbmx5IGZvciBiZW5jaG1hcms= # The cluster listens only on loopback.
args:
  - --no-gpu.model
  - --node.name={{name}}
  - --node.host={{name}}
  - --node.zone={{zone}}
  - --web.listen-address={{http}}
  - --grpc.listen-address={{grpc}}
  - --gossip.listen-address={{gossip}}
  - --cluster.join={{ingester-1.gossip}},{{ingester-2.gossip}}
  - --cluster.secret-file={{dir}}/secret
  - --storage.path={{dir}}/data/{{name}}
  - --objstore.config-file={{dir}}/bucket.yaml
  - --replication-factor=3
  - --shutdown-delay=0s
processes:
  - {name: ingester, replicas: 3, args: [--target=ingester], ready: /-/ready}
  - name: front
    args: ["--target=distributor,querier,ruler"]
    ready: /cluster?format=json
    readyText: '"healthy":1024'
writeURL: http://{{front-1.http}}/api/v1/write
queryURL: http://{{front-1.http}}
