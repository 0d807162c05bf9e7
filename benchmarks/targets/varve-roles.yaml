# A local Varve cluster with one process for each role, without replication.
kind: varve
binary: bin/varve
files:
  bucket.yaml: "{type: FILESYSTEM, config: {directory: '{{dir}}/data/bucket'}}"
args:
  - --node.name={{name}}
  - --node.host={{name}}
  - --web.listen-address={{http}}
  - --grpc.listen-address={{grpc}}
  - --gossip.listen-address={{gossip}}
  - --cluster.join={{ingester-1.gossip}}
  - --storage.path={{dir}}/data/{{name}}
  - --objstore.config-file={{dir}}/bucket.yaml
  - --replication-factor=1
processes:
  - {name: ingester, args: [--target=ingester], ready: /-/ready}
  - {name: distributor, args: [--target=distributor], ready: "/cluster?format=json", readyText: '"healthy":1024'}
  - {name: querier, args: [--target=querier], ready: /-/ready}
  - {name: ruler, args: [--target=ruler], ready: /-/ready}
  - {name: compactor, args: [--target=compactor], ready: /-/ready}
writeURL: http://{{distributor-1.http}}/api/v1/write
queryURL: http://{{querier-1.http}}
