# Configuration shared by all components. See `varve serve --help` for all flags.
web:
  listen-address: :9433
auth:
  credentials-file: /etc/varve-credentials/credentials.yaml
grpc:
  listen-address: :9434
gossip:
  listen-address: :9435
cluster:
  join: [varve-gossip:9435]
  secret-file: /etc/varve-cluster/cluster-secret
storage:
  path: /var/lib/varve
objstore:
  config-file: /etc/varve-bucket/bucket.yaml
