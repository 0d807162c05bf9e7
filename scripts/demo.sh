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
log=$data/varve.log
tmp=$data/tmp
blocks=bucket/__varve__/blocks/anonymous
start=$(date +%s)
midnight=$(((start - 3 * 3600) / 86400 * 86400)) # As in benchmarks/demo.
history=$data/history-$midnight

command -v curl >/dev/null || { echo "The demo needs curl." >&2 && exit 1; }
if curl -s -o /dev/null "$url/"; then
  echo "$listen is already in use (by make run?). Stop that process, or run: LISTEN=127.0.0.1:9533 make demo" >&2
  exit 1
fi
stop() {
  kill $(jobs -p) 2>/dev/null || true
  wait
}
trap stop EXIT

# serve DIR LOG FLAG... starts Varve, waits until it is ready, and sets varve to its process ID and address to its URL.
serve() {
  "$bin/varve" --storage.path="$1" "${@:3}" 2>"$2" &
  varve=$!
  until address=$(grep -so 'http=http[^ ]*' "$2" | cut -c6-) && curl -fs -o /dev/null "$address/-/ready"; do
    kill -0 "$varve" 2>/dev/null || { cat "$2" >&2 && exit 1; }
    sleep 0.1
  done
}

# record PART INTERVAL START END computes the GPU model over some days of a simulated part of the past, and leaves the
# part's blocks in $tmp/PART-START. A ruler would compute the model by itself, but only at its own interval, so this
# server has none. It starts without blocks, so that it spends no time on compaction.
record() {
  trap stop EXIT
  local store=$tmp/$1-$3
  GOGC=400 serve "$store" "$store.log" --target=ingester,querier --replication-factor=1 --shutdown-delay=0s \
    --{web,gossip,grpc}.listen-address=127.0.0.1:0 --rules.evaluation-interval="$2" \
    --ingester.out-of-order-time-window=200m # With this window, exactly the days before midnight count as complete.
  cp -R "$tmp/$1/$blocks" "$store/copy"
  mkdir -p "$(dirname "$store/$blocks")"
  mv "$store/copy" "$store/$blocks"
  "$bin/varve" rules backfill --url="$address" --gpu --start="$3" --end="$4" >"$store.out" 2>&1 ||
    { cat "$store.out" >&2 && false; }
}

simulate() {
  GOGC=400 "$bin/fleetgen" demo "$1" --start="$start" --bucket="$tmp/$1/bucket"
}

rm -rf "$tmp" "$data/store" "$log"
mkdir -p "$tmp" "$data/store/$blocks"
echo "Simulating five weeks of a GPU fleet, and computing their ledger. This takes up to a minute..."
(
  simulate recent
  record recent 1m "$midnight" "$start"
) &
recent=$!
if [ ! -d "$history" ]; then
  rm -rf "$data"/history-*
  simulate history
  # No GPU is down on this day, so the halves need nothing from each other. The second includes the step at midnight,
  # which accounts for the last half hour.
  middle=$((midnight - 17 * 86400))
  record history 30m $((midnight - 35 * 86400)) "$middle" &
  first=$!
  record history 30m "$middle" $((midnight + 1)) &
  wait $!
  wait "$first"
  mkdir "$tmp/merged"
  for half in "$tmp"/history-*/"$blocks"; do cp -R "$half/." "$tmp/merged"; done
  mv "$tmp/merged" "$history"
fi
wait "$recent"
cp -R "$history/." "$tmp"/recent-*/"$blocks/." "$data/store/$blocks"
rm -rf "$tmp"

# The lookback delta spans the interval of the GPU model in the history.
serve "$data/store" "$log" --web.listen-address="$listen" --query.lookback-delta=30m \
  --capacity.price=2.50 --capacity.energy-price=0.12 "$@"
"$bin/fleetgen" demo live --start="$start" --url="$url" &
cat <<END

Varve is running at $url (after $SECONDS s). Some things to find out:

  Which rack is overheating?
  Which team wasted the most GPU-hours last week?
  Which GPU should be replaced?
  When does the cluster run out of GPUs?

The last three are also in: $bin/varve capacity --range=last-week --url=$url
For Grafana, add the address as a Prometheus data source, and import deploy/grafana/dashboards.
The log is in $log. Press Ctrl-C to stop.
END
wait "$varve"
