#!/bin/sh
# Runs three Cortex ingesters, a distributor and a querier, and stops them on exit.
# Usage: cortex.sh BINARY DIR PORT1 ... PORT15
# The distributor serves HTTP on PORT1 and the querier on PORT2.
set -eu
cortex=$1 dir=$2
shift 2
write=$1 read=$2 seed=$3
pids=
trap 'kill $pids 2>/dev/null || true; wait' EXIT
trap 'exit 0' INT TERM
member() { # name, role, HTTP, gRPC, gossip
  "$cortex" -target="$2" -auth.enabled=false -log.level=warn \
    -server.http-listen-address=127.0.0.1 -server.http-listen-port="$3" \
    -server.grpc-listen-address=127.0.0.1 -server.grpc-listen-port="$4" \
    -server.grpc-max-recv-msg-size-bytes=104857600 -server.grpc-max-send-msg-size-bytes=104857600 \
    -ring.store=memberlist -memberlist.join="127.0.0.1:$seed" \
    -memberlist.bind-addr=127.0.0.1 -memberlist.bind-port="$5" -memberlist.nodename="$1" \
    -distributor.ring.store=memberlist -distributor.ring.instance-addr=127.0.0.1 \
    -distributor.shard-by-all-labels=true -distributor.replication-factor=3 \
    -distributor.ingestion-rate-limit=100000000 -distributor.ingestion-burst-size=100000000 \
    -validation.max-label-names-per-series=100 \
    -ingester.lifecycler.addr=127.0.0.1 -ingester.lifecycler.ID="$1" \
    -ingester.min-ready-duration=0s -ingester.join-after=0s -ingester.final-sleep=0s \
    -ingester.max-series-per-user=0 -ingester.max-global-series-per-user=0 -ingester.max-series-per-metric=0 \
    -blocks-storage.backend=filesystem -blocks-storage.filesystem.dir="$dir/bucket" \
    -blocks-storage.tsdb.dir="$dir/$1/tsdb" -blocks-storage.tsdb.ship-interval=0 \
    -blocks-storage.bucket-store.sync-dir="$dir/$1/sync" \
    -querier.active-query-tracker-dir="$dir/$1/queries" -querier.store-gateway-addresses=127.0.0.1:1 &
  pids="$pids $!"
}
mkdir -p "$dir/bucket"
member ingester-1 ingester "$4" "$5" "$3"
member ingester-2 ingester "$6" "$7" "$8"
member ingester-3 ingester "$9" "${10}" "${11}"
member distributor distributor "$write" "${12}" "${13}"
until [ "$(curl -sf "http://127.0.0.1:$write/ring" | grep -c ACTIVE)" -ge 3 ]; do sleep 0.2; done
member querier querier "$read" "${14}" "${15}"
wait
