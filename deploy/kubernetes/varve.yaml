# What all processes of the cluster have in common. See varve --help for more.
web:
  listen-address: :9433
grpc:
  listen-address: :9434
gossip:
  listen-address: :9435
cluster:
  join: [varve-gossip:9435]
storage:
  path: /var/lib/varve
objstore:
  config-file: /etc/varve-bucket/bucket.yaml
