#!/usr/bin/env bash
# Runs Varve and a simulated fleet that backfills six hours of data and then writes in real time. The backfill is
# skipped if the data directory already exists, because its samples would be rejected as too old.
#
#   LISTEN  HTTP listen address (default 127.0.0.1:9433)
#   DATA    data directory (default ./data-demo)
#   NODES   number of simulated nodes, each with 8 GPUs (default 16)
set -euo pipefail
cd "$(dirname "$0")/.."
listen=${LISTEN:-127.0.0.1:9433}
data=${DATA:-./data-demo}
from=now
[ -e "$data" ] || from=-6h

if curl -s -o /dev/null "http://$listen/"; then
  echo "$listen is already in use (by make run?). Stop that process, or run: LISTEN=127.0.0.1:9533 make demo" >&2
  exit 1
fi
./bin/varve --web.listen-address="$listen" --storage.path="$data" &
varve=$!
trap 'kill -INT "$varve" ${fleet:-} 2>/dev/null || true; wait' EXIT
until curl -fs "http://$listen/-/ready" >/dev/null 2>&1; do
  kill -0 "$varve" || exit 1
  sleep 0.2
done
echo
echo "Varve is running at http://$listen"
echo "Add it to Grafana as a Prometheus data source and import deploy/grafana/dashboards/fleet.json."
if [ "$from" = now ]; then
  echo "$data already exists, skipping the backfill. Delete the directory to start over."
else
  echo "Backfilling six hours of data. Live samples follow in about 30 seconds."
fi
echo "Press Ctrl-C to stop. Data is kept in $data."
echo
./bin/fleetgen load --url "http://$listen/api/v1/write" --nodes="${NODES:-16}" --ha-pairs --from="$from" &
fleet=$!
wait "$varve"
