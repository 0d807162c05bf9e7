#!/usr/bin/env bash
# Compares the CPU time of queries for variance and regression with and without their fast paths.
#
# Usage: scripts/compare-fast-paths.sh [ROUNDS]
set -euo pipefail
cd "$(dirname "$0")/../querier"
export CGO_ENABLED=0 GOFLAGS='-trimpath -gcflags=all=-dwarf=false -tags=dedupelabels,disable_grpc_modules'
rounds=${1:-5}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# If fastPath.load returns nil, Prometheus' function is called at each step.
original=$PWD/rangefn/fastpath.go
sed -E 's/return f\.load(Variance|Regression)\(.*/return nil/' "$original" >"$work/fastpath.go"
if cmp -s "$original" "$work/fastpath.go"; then
  echo "found no fast path to disable in $original" >&2
  exit 1
fi
printf '{"Replace": {"%s": "%s"}}' "$original" "$work/fastpath.go" >"$work/overlay.json"
go test -vet=off -c -o "$work/fast"
go test -vet=off -c -o "$work/fallback" -overlay "$work/overlay.json"

for _ in $(seq "$rounds"); do
  for variant in fast fallback; do
    "$work/$variant" -test.run '^$' -test.bench VarianceAndRegression -test.benchtime 300ms |
      tee -a "$work/$variant.txt" >&2
  done
done

echo "Query, mean CPU time with the fast path and without it, and their ratio:"
awk -v rounds="$rounds" '
  $NF != "cpu-ms/op" { next }
  FILENAME ~ /fast\.txt$/ { fast[$1] += $(NF-1) / rounds; next }
  { fallback[$1] += $(NF-1) / rounds }
  END { for (q in fast) printf "%-76s %6.1f ms %7.1f ms %6.1fx\n", q, fast[q], fallback[q], fallback[q] / fast[q] }
' "$work/fast.txt" "$work/fallback.txt" | sort
