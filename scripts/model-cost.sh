#!/usr/bin/env bash
# Measures one process that receives a fleet with Kubernetes' and vLLM's metrics, and computes its GPU model. The fleet
# is scraped once for each evaluation. It needs Linux, and bin/fleetgen from make build.
#
# Usage: scripts/model-cost.sh BINARY NODES INTERVAL_SECONDS WARM_UP_STEPS MEASURED_STEPS [FLAGS_OF_FLEETGEN_LOAD]
set -euo pipefail
binary=$(realpath "$1") nodes=$2 interval=$3 warm_up=$4 steps=$5
fleetgen=$(realpath "$(dirname "$0")/../bin/fleetgen")
url=http://127.0.0.1:9433

dir=$(mktemp -d)
trap 'kill -9 $(jobs -p); wait 2>/dev/null; rm -rf "$dir"' EXIT
cd "$dir"
# If the ruler found the tenant late, it would recompute the first steps during the measurement.
"$binary" serve --rules.evaluation-interval="${interval}s" --rules.query-offset="$((2 * interval))s" \
  --rules.poll-interval=2s >server.log 2>&1 &
server=$!
curl -sf --retry 30 --retry-delay 1 --retry-all-errors -o /dev/null "$url/-/ready"
"$fleetgen" load --nodes="$nodes" --convention=operator --kubernetes --interval="${interval}s" "${@:6}" \
  >sender.log 2>&1 &

metric() { curl -sf "$url/metrics" | awk -v name="^$1" '$1 ~ name { sum += $NF } END { printf "%f", sum }'; }
sleep $((warm_up * interval))
before=$(metric process_cpu_seconds_total)
peak=0
end=$((SECONDS + steps * interval))
while ((SECONDS < end)); do
  anonymous=$(awk '/^RssAnon/ { print $2 }' "/proc/$server/status")
  peak=$((anonymous > peak ? anonymous : peak))
  sleep 0.2
done
after=$(metric process_cpu_seconds_total)
missed=$(metric varve_ruler_missed_evaluations_total)
awk "BEGIN { printf \"%.2f CPU seconds per step, %.2f GiB of anonymous memory at the peak, %d missed steps\n\", \
  ($after - $before) / $steps, $peak / 2^20, $missed }"
