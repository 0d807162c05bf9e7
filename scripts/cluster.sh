#!/bin/sh
# Runs a cluster on loopback: three ingesters, two distributors, two queriers, two rulers and a compactor sharing a
# filesystem bucket, and a simulated fleet that writes to one distributor. Ctrl-C stops all processes.
#
#   DATA          data directory (default data-cluster); $DATA/NAME.sh restarts the member NAME
#   NODES         number of simulated nodes (default 16)
#   FROM          start of the simulated data (default -1h)
#   MEMORY        memory limit per process (default 1GiB)
#   ALERTMANAGER  URL of an Alertmanager, for the rulers' alerts and the queriers' silences (default none)
set -eu
data=${DATA:-data-cluster}
mkdir -p "$data/bucket"
printf 'type: FILESYSTEM\nconfig:\n  directory: %s/bucket\n' "$(cd "$data" && pwd)" >"$data/bucket.yaml"
alertmanager=${ALERTMANAGER:+"--alertmanager.url='$ALERTMANAGER'"}
pids= members=
trap 'kill $pids 2>/dev/null || true; wait' EXIT
trap 'exit 0' INT TERM

# member NAME ROLE PORT starts a process that serves HTTP on PORT, gRPC on PORT+1 and gossip on PORT+2. Each member gets
# its own host name, because replicas must be on different hosts.
member() {
  echo "exec ./bin/varve --target=$2 --node.name=$1 --node.host=$1 --web.listen-address=127.0.0.1:$3 \
    --grpc.listen-address=127.0.0.1:$(($3 + 1)) --gossip.listen-address=127.0.0.1:$(($3 + 2)) \
    --cluster.join=127.0.0.1:9502 --storage.path='$data/$1' --objstore.config-file='$data/bucket.yaml' \
    --memory.limit=${MEMORY:-1GiB} --log.level=error $alertmanager" >"$data/$1.sh"
  sh "$data/$1.sh" &
  pids="$pids $!"
  members="$members $1 ($!)"
}
member ingester-1 ingester 9500
member ingester-2 ingester 9510
member ingester-3 ingester 9520
member distributor-1 distributor 9530
member distributor-2 distributor 9540
member querier-1 querier 9550
member querier-2 querier 9560
member compactor-1 compactor 9570
member ruler-1 ruler 9580
member ruler-2 ruler 9590

for port in 9500 9510 9520 9530 9540 9550 9560 9570 9580 9590; do
  tries=0
  until curl -sf "http://127.0.0.1:$port/-/ready" >/dev/null; do
    tries=$((tries + 1))
    [ $tries -lt 600 ] || { echo "127.0.0.1:$port did not become ready" >&2; exit 1; }
    sleep 0.2
  done
done
echo
echo "Remote write:   http://127.0.0.1:9530/api/v1/write or http://127.0.0.1:9540/api/v1/write"
echo "Query API:      http://127.0.0.1:9550 or http://127.0.0.1:9560 (add one to Grafana as a Prometheus data source)"
echo "Cluster status: http://127.0.0.1:9550/cluster"
echo "Alerts:         http://127.0.0.1:9550/api/v1/alerts"
echo "Processes:     $members"
echo "Try kill -9 on ingester-1, then restart it with: sh $data/ingester-1.sh"
echo "Press Ctrl-C to stop all processes."
echo
./bin/fleetgen load --url http://127.0.0.1:9530/api/v1/write --nodes="${NODES:-16}" --ha-pairs --from="${FROM:--1h}" &
pids="$pids $!"
wait
