#!/usr/bin/env bash
# Runs each fuzz test for FUZZTIME, because go test fuzzes only one at a time. make test-long calls it.
set -euo pipefail
cd "$(dirname "$0")/.."
grep -rEo --include='*_test.go' '^func Fuzz\w*' . | while IFS=': ' read -r file _ name; do
  echo "Fuzzing $name in $file"
  "${GO:-go}" test -vet=off -run '^$' -fuzz "^$name\$" -fuzztime "${FUZZTIME:-30s}" "$(dirname "$file")"
done
