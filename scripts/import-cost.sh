#!/usr/bin/env bash
# Fills a Prometheus with a simulated fleet. Then it measures the import, and the time until the ledger is complete.
# It needs Linux, GNU time, jq, make tools and make build.
#
# Usage: scripts/import-cost.sh NODES DAYS BINARY...
# Filling takes much longer than measuring, so each BINARY of Varve imports from the same Prometheus, in turn.
set -euo pipefail
nodes=$1 days=$2
mapfile -t binaries < <(realpath "${@:3}")
fleetgen=$(realpath "$(dirname "$0")/../bin/fleetgen")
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
"$fleetgen" load --url="http://$source/api/v1/write" --nodes="$nodes" --interval=30s --concurrency=1 \
  --from="$start" --to="$end"
# Let Prometheus finish its compactions.
before=-1
until (($(cpu_seconds $source) == before)); do
  before=$(cpu_seconds $source)
  sleep 10
done

gpu_hours='.data.summary[] | select(.id == "total") | .value'
# A report is also not provisional before the ruler has found the import, but then it has no hours.
is_complete=".data.provisionalFrom == null and ($gpu_hours) > 0"

for binary in "${binaries[@]}"; do
  "$binary" --version
  before=$(cpu_seconds $source)
  command time -f 'Import: %e s, with %U + %S s of CPU and %M KiB of RSS at the peak.' \
    "$binary" import --gpu --start="$start" --end="$end" "http://$source"
  echo "Prometheus: $(($(cpu_seconds $source) - before)) s of CPU."

  SECONDS=0
  "$binary" --capacity.price=2.50 --web.listen-address=$address >server.log 2>&1 &
  server=$!
  await $address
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
  kill $server
  wait $server
  rm -r data
done
