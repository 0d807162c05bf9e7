#!/usr/bin/env bash
# Fills a Prometheus with a simulated fleet. Then it measures the import, and the time until the ledger is complete.
# It needs Linux, GNU time, jq and make tools.
#
# Usage: scripts/import-cost.sh BIN_DIR NODES DAYS
# BIN_DIR holds varve and fleetgen, as bin does after make build.
set -euo pipefail
bin=$(realpath "$1") nodes=$2 days=$3
prometheus=$(realpath "$(dirname "$0")/../.tools/prometheus-3")
source=127.0.0.1:19090
address=127.0.0.1:19433
start=$(date -u -d "$((days + 1)) days ago" +%FT00:00:00Z)
end=$(date -u -d yesterday +%FT00:00:00Z)

dir=$(mktemp -d)
trap 'kill -9 $(jobs -p); wait 2>/dev/null; rm -rf "$dir"' EXIT
cd "$dir"

await() { curl -sf --retry 120 --retry-delay 1 --retry-all-errors -o /dev/null "$1/-/ready"; }
cpu_seconds() { curl -sf "$1/metrics" | awk '/^process_cpu_seconds_total/ { print int($2) }'; }

"$prometheus" --config.file=/dev/null --web.enable-remote-write-receiver --web.listen-address=$source \
  --storage.tsdb.path=prometheus --storage.tsdb.retention.time=10y >prometheus.log 2>&1 &
await $source
# Several senders could drift apart, and Prometheus rejects samples that are an hour behind the newest.
"$bin/fleetgen" load --url="http://$source/api/v1/write" --nodes="$nodes" --interval=30s --concurrency=1 \
  --from="$start" --to="$end"
# Let Prometheus finish its compactions.
before=-1
until (($(cpu_seconds $source) == before)); do
  before=$(cpu_seconds $source)
  sleep 10
done

command time -f 'Import: %e s, with %U + %S s of CPU and %M KiB of RSS at the peak.' \
  "$bin/varve" import --gpu --start="$start" --end="$end" "http://$source"
echo "Prometheus: $(($(cpu_seconds $source) - before)) s of CPU."

SECONDS=0
"$bin/varve" --capacity.price=2.50 --web.listen-address=$address >server.log 2>&1 &
server=$!
await $address
gpu_hours='.data.summary[] | select(.id == "total") | .value'
# A report is also not provisional before the ruler has found the import, but then it has no hours.
is_complete=".data.provisionalFrom == null and ($gpu_hours) > 0"
while true; do
  curl -sSf -o report.json "$address/api/v1/capacity?start=$start&end=$end"
  if jq -e "$is_complete" report.json >/dev/null; then
    break
  fi
  sleep 10
done
peak=$(awk '/^VmHWM/ { print $2 }' "/proc/$server/status")
echo "Ledger: $SECONDS s, with $(cpu_seconds $address) s of CPU and $peak KiB of RSS at the peak."
echo "The report has $(jq "$gpu_hours" report.json) of $((nodes * 8 * 24 * days)) GPU-hours."
