#!/bin/sh
# Runs three Varve ingesters, a distributor and a querier, and stops them on exit.
# Usage: varve.sh BINARY DIR PORT1 ... PORT15
# The distributor serves HTTP on PORT3 and the querier on PORT4.
set -eu
varve=$1 dir=$2
shift 2
mkdir -p "$dir/bucket"
printf 'type: FILESYSTEM\nconfig:\n  directory: %s/bucket\n' "$dir" >"$dir/bucket.yaml"
pids=
trap 'kill $pids 2>/dev/null || true; wait' EXIT
trap 'exit 0' INT TERM
seed=$1
member() { # name, role, gossip, gRPC, HTTP
  "$varve" --target="$2" --no-gpu.model --node.name="$1" --node.host="$1" --gossip.listen-address="127.0.0.1:$3" \
    --grpc.listen-address="127.0.0.1:$4" --web.listen-address="127.0.0.1:$5" --cluster.join="127.0.0.1:$seed" \
    --storage.path="$dir/$1" --objstore.config-file="$dir/bucket.yaml" --replication-factor=3 --log.level=warn &
  pids="$pids $!"
}
member ingester-1 ingester "$1" "$2" "$5"
member ingester-2 ingester "$6" "$7" "$8"
member ingester-3 ingester "$9" "${10}" "${11}"
member distributor distributor "${12}" "${13}" "$3"
until curl -sf "http://127.0.0.1:$3/cluster?format=json" | grep -q '"healthy":1024'; do sleep 0.1; done
member querier querier "${14}" "${15}" "$4"
wait
