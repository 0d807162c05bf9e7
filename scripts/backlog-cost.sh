#!/usr/bin/env bash
# Measures one process that receives a backlog, restarts after SIGKILL, and uploads its blocks. It needs Linux and jq.
#
# Usage: scripts/backlog-cost.sh BIN_DIR NODES HOURS
# BIN_DIR holds varve and fleetgen, as bin does after make build.
set -euo pipefail
bin=$(realpath "$1") nodes=$2 hours=$3
address=127.0.0.1:19433

dir=$(mktemp -d)
trap 'kill -9 $(jobs -p); wait 2>/dev/null; rm -rf "$dir"' EXIT
cd "$dir"

start_server() {
  "$bin/varve" --no-gpu.model --web.listen-address=$address >>server.log 2>&1 &
  server=$!
  curl -sf --retry 120 --retry-delay 1 --retry-all-errors -o /dev/null "$address/-/ready"
}

# report prints the wall time of a step, and what the server has used since its start.
report() {
  local cpu peak
  cpu=$(curl -sf "$address/metrics" | awk '/^process_cpu_seconds_total/ { print $2 }')
  peak=$(awk '/^VmHWM/ { print int($2 / 1024) }' "/proc/$server/status")
  echo "$1: $SECONDS s. The process has used $cpu s of CPU, and $peak MiB of RSS at the peak."
}

count_samples() {
  curl -sf "$address/api/v1/query" -d "query=sum(count_over_time(DCGM_FI_DEV_GPU_TEMP[$((hours + 1))h]))" |
    jq -er '.data.result[0].value[1]'
}

# require_samples fails unless the server has the given number of samples of one metric.
require_samples() {
  local count
  count=$(count_samples)
  if [[ $count != "$1" ]]; then
    echo "The server has $count samples instead of $1." >&2
    exit 1
  fi
}

load=("$bin/fleetgen" load --url="http://$address/api/v1/write" --interval=30s --convention=operator --only-gpus)
start_server
# Samples are late only if the tenant has newer ones, so one node stays up to date.
"${load[@]}" --nodes=1 --from=-1m >live.log 2>&1 &
live=$!
sleep 2

SECONDS=0
"${load[@]}" --nodes="$nodes" --from="-${hours}h" --to=-2m
report "Backlog"
kill $live
wait $live || true
samples=$(count_samples)

kill -9 "$server"
wait "$server" 2>/dev/null || true
SECONDS=0
start_server
report "Restart after SIGKILL"
require_samples "$samples"

SECONDS=0
curl -sSf -X POST -o /dev/null "$address/ingester/flush"
report "Flush"
require_samples "$samples"
