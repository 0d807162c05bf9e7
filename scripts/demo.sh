#!/usr/bin/env bash
# Runs Varve with a simulated fleet of 128 GPUs: five weeks of history, followed by live samples. The scenario is in
# benchmarks/demo. Each run starts over, so that its incidents are current, but reuses the history of the same day.
#
#   LISTEN  HTTP listen address (default 127.0.0.1:9433)
#   DATA    data directory (default ./data-demo)
#   BIN     directory of varve and fleetgen (default ./bin)
#
# Arguments are passed to varve.
set -euo pipefail
cd "$(dirname "$0")/.."
listen=${LISTEN:-127.0.0.1:9433}
data=${DATA:-./data-demo}
bin=${BIN:-./bin}
url=http://$listen
store=$data/store
log=$data/varve.log
blocks=$store/bucket/__varve__/blocks/anonymous
start=$(date +%s)
midnight=$(((start - 3 * 3600) / 86400 * 86400)) # As in benchmarks/demo.
history=$data/history-$midnight

if curl -s -o /dev/null "$url/"; then
  echo "$listen is already in use (by make run?). Stop that process, or run: LISTEN=127.0.0.1:9533 make demo" >&2
  exit 1
fi
trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT

# serve FLAG... starts Varve and waits until it is ready.
serve() {
  "$bin/varve" --web.listen-address="$listen" --storage.path="$store" "$@" 2>"$log" &
  varve=$!
  until curl -fs -o /dev/null "$url/-/ready"; do
    kill -0 "$varve" 2>/dev/null || { cat "$log" >&2 && exit 1; }
    sleep 0.1
  done
}

# reset empties the store, so that a server finds no trace of the previous one.
reset() {
  rm -rf "$store"
  mkdir -p "$(dirname "$blocks")"
}

# generate PART INTERVAL START END DIR writes a part of the past and its GPU model to DIR, along with the history if it
# exists. A ruler would compute the model by itself, but always at its own interval, and only after it has begun to
# evaluate the present. So this server has none. It starts without blocks, so that it spends no time on compaction.
generate() {
  reset
  GOGC=400 serve --target=ingester,querier --replication-factor=1 --gossip.listen-address=127.0.0.1:0 \
    --grpc.listen-address=127.0.0.1:0 --shutdown-delay=0s --rules.evaluation-interval="$2"
  if [ -d "$history" ]; then
    cp -R "$history" "$store/copy"
    mv "$store/copy" "$blocks"
  fi
  GOGC=400 "$bin/fleetgen" demo "$1" --start="$start" --bucket="$store/bucket"
  "$bin/varve" rules backfill --url="$url" --gpu --start="$3" --end="$4" >/dev/null
  kill "$varve"
  wait "$varve"
  rm -rf "$5"
  mv "$blocks" "$5"
}

if [ ! -d "$history" ]; then
  echo "Simulating five weeks of history, and computing their ledger..."
  rm -rf "$data"/history-*
  generate history 30m $((midnight - 35 * 86400)) $((midnight - 1)) "$history"
fi
echo "Simulating the last hours..."
generate recent 1m "$midnight" "$start" "$data/past"
reset
mv "$data/past" "$blocks"

# The lookback delta spans the interval of the GPU model in the history.
serve --query.lookback-delta=30m --capacity.price=2.50 --capacity.energy-price=0.12 "$@"
"$bin/fleetgen" demo live --start="$start" --url="$url" &
cat <<END

Varve is running at $url (after $SECONDS s). Some things to find out:

  Which rack is overheating?
  Which team wasted the most GPU-hours last week?
  Which GPU should be replaced?
  When does the cluster run out of GPUs?

The last three are also in: $bin/varve capacity --url=$url
For Grafana, add the address as a Prometheus data source, and import deploy/grafana/dashboards.
The log is in $log. Press Ctrl-C to stop.
END
wait "$varve"
