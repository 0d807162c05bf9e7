# All reads and writes are denied until this file has a credential. To add one, run in this directory:
#   varve token create --file=credentials.yaml --name=prometheus --tenant=fleet --scope=write
