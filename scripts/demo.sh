#!/usr/bin/env bash
# Runs Varve with a simulated fleet of 128 GPUs: up to two months of history, followed by live samples. The scenario is in
# benchmarks/demo. Each run starts over, so that its incidents are current.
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
start=$(date +%s)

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

rm -rf "$data/store" "$log"
echo "Simulating a GPU fleet since the start of last month, with its ledger and alerts. This takes a few minutes..."
GOGC=400 "$bin/fleetgen" demo past --start="$start" --bucket="$data/store/bucket"

# The lookback delta spans the interval of the GPU model in the history.
"$bin/varve" --storage.path="$data/store" --web.listen-address="$listen" --query.lookback-delta=30m \
  --capacity.price=2.50 --capacity.energy-price=0.12 "$@" 2>"$log" &
varve=$!
until curl -fs -o /dev/null "$url/-/ready"; do
  kill -0 "$varve" 2>/dev/null || { cat "$log" >&2 && exit 1; }
  sleep 0.1
done
"$bin/fleetgen" demo live --start="$start" --url="$url" &
cat <<END

Varve is running at $url (after $SECONDS s). Some things to find out:

  Why did diffusion-xl-pretrain-tgjh7 slow down in the last two hours?
  Which job hangs, and which rack is overheating?
  What did last week's failures cost, and which node should be drained?
  What does the team robotics owe for last month?

Costs are also in: $bin/varve capacity --range=last-week --url=$url
The demo has no Alertmanager, so a red banner says that nobody is notified.
For Grafana, add the address as a Prometheus data source, and import deploy/grafana/dashboards.
The log is in $log. Press Ctrl-C to stop.
END
wait "$varve"
