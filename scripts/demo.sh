#!/usr/bin/env bash
# Runs Varve and a simulated fleet that writes to it: six hours of history first, then live. LISTEN, DATA and NODES (of 8 GPUs each) may be
# given; a folder that has data already gets no history, which would be too old for it.
set -euo pipefail
cd "$(dirname "$0")/.."
listen=${LISTEN:-127.0.0.1:9433}
data=${DATA:-./data-demo}
from=now
[ -e "$data" ] || from=-6h

if curl -s -o /dev/null "http://$listen/"; then
  echo "Something answers at $listen already (make run?). Stop it, or try LISTEN=127.0.0.1:9533 make demo" >&2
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
echo "Varve is at http://$listen - add it to Grafana as a Prometheus data source, and import deploy/grafana/dashboards/fleet.json."
if [ "$from" = now ]; then
  echo "$data has samples already, so no history is written. Delete that folder for a fresh start."
else
  echo "Six hours of history are written first: the present comes in half a minute."
fi
echo "Ctrl-C ends the demo; its data stays in $data."
echo
./bin/fleetgen load --url "http://$listen/api/v1/write" --nodes="${NODES:-16}" --ha-pairs --from="$from" &
fleet=$!
wait "$varve"
