#!/bin/sh
# Runs three vmstorage nodes, vminsert and vmselect, and stops them on exit.
# Usage: victoria-metrics.sh BIN_DIR DATA_DIR PORT1 ... PORT11
# vminsert serves HTTP on PORT1 and vmselect on PORT2.
set -eu
bin=$1 dir=$2
shift 2
insert=$1 select=$2
shift 2
pids= inserts= selects=
trap 'kill $pids 2>/dev/null || true; wait' EXIT
trap 'exit 0' INT TERM
for n in 1 2 3; do
  "$bin/vmstorage" -storageDataPath="$dir/storage-$n" -httpListenAddr="127.0.0.1:$1" \
    -vminsertAddr="127.0.0.1:$2" -vmselectAddr="127.0.0.1:$3" -dedup.minScrapeInterval=1ms -loggerLevel=WARN &
  pids="$pids $!" inserts="$inserts -storageNode=127.0.0.1:$2" selects="$selects -storageNode=127.0.0.1:$3"
  until curl -sf "http://127.0.0.1:$1/health" >/dev/null; do sleep 0.1; done
  shift 3
done
# shellcheck disable=SC2086 # Split into one argument per node.
"$bin/vminsert" $inserts -replicationFactor=3 -httpListenAddr="127.0.0.1:$insert" -loggerLevel=WARN &
pids="$pids $!"
until curl -sf "http://127.0.0.1:$insert/health" >/dev/null; do sleep 0.1; done
# shellcheck disable=SC2086
"$bin/vmselect" $selects -replicationFactor=3 -httpListenAddr="127.0.0.1:$select" \
  -dedup.minScrapeInterval=1ms -search.latencyOffset=0s -cacheDataPath="$dir/select" -loggerLevel=WARN &
pids="$pids $!"
wait
