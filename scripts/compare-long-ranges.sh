#!/usr/bin/env bash
# Runs the year's queries or the quarter's report on the build a2191a24 and on a current one, in alternating order.
# Passing both as --store is not enough, because their retention syntax, manifests and ledgers differ.
#
# Usage: scripts/compare-long-ranges.sh year|quarter OLD_BIN_DIR NEW_BIN_DIR DATA_DIR ROUNDS [BENCHMARK_FLAG...]
# Fill each BIN_DIR from its checkout, with the Makefile's GOFLAGS: go build -o BIN_DIR/ ./cmd/varve ./benchmarks
# The first round generates the data, and later runs reuse it, so choose a DATA_DIR for each size.
set -euo pipefail
benchmark=$1 old=$(realpath "$2") new=$(realpath "$3") dir=$(realpath -m "$4") rounds=$5
flags=("${@:6}")
mkdir -p "$dir"

# Each build imports the same samples. The harness sends each query to both in turn, and compares their results.
year() {
  # The wrapper execs, so the harness measures Varve itself.
  cat >"$dir/old-varve" <<WRAPPER
#!/usr/bin/env bash
exec "$old/varve" "\${@/downsampled forever/5m forever, 1h forever}"
WRAPPER
  chmod +x "$dir/old-varve"
  "$new/benchmarks" corpus --dir="$dir" --ranges=1y --store="varve,name=old,binary=$dir/old-varve" \
    --store="varve,name=new,binary=$new/varve" "${flags[@]}"
}

# A harness writes the ledger in the format of its own commit, so each build needs its own harness and data.
quarter() {
  "$old/benchmarks" capacity --dir="$dir/old-ledger" --store="varve,name=old,binary=$old/varve" "${flags[@]}"
  "$new/benchmarks" capacity --dir="$dir/new-ledger" --store="varve,name=new,binary=$new/varve" "${flags[@]}"
}

if [[ $benchmark != year && $benchmark != quarter ]]; then
  echo "The benchmark must be year or quarter, not \"$benchmark\"." >&2
  exit 1
fi
for ((round = 1; round <= rounds; round++)); do
  printf '\n# Round %d\n\n' "$round"
  "$benchmark"
done
