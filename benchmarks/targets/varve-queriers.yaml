# Queriers that split queries among them. The ingester uses the directory of a single process, so this target can serve
# the data sets of the corpus.
kind: varve
binary: bin/varve
files:
  bucket.yaml: "{type: FILESYSTEM, config: {directory: '{{dir}}/data/bucket'}}"
args:
  - --no-gpu.model
  - --node.name={{name}}
  - --web.listen-address={{http}}
  - --grpc.listen-address={{grpc}}
  - --gossip.listen-address={{gossip}}
  - --cluster.join={{ingester-1.gossip}}
  - --objstore.config-file={{dir}}/bucket.yaml
  - --replication-factor=1
processes:
  - {name: ingester, args: ["--target=distributor,ingester", "--storage.path={{dir}}/data"], ready: /-/ready}
  - {name: querier, replicas: 4, args: [--target=querier, "--storage.path={{dir}}/data/{{name}}"], ready: /-/ready}
writeURL: http://{{ingester-1.http}}/api/v1/write
queryURL: http://{{querier-1.http}}
