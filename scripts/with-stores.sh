#!/usr/bin/env bash
# Runs a command while MinIO and Azurite listen on loopback. Tests then use MinIO instead of their fake S3 server:
#   scripts/with-stores.sh go test -run TestBlockUpload ./e2e
# scripts/integration-tools.sh installs both into .tools. VARVE_TOOLS names another such directory.
set -euo pipefail
tools=${VARVE_TOOLS:-$(dirname "$0")/../.tools}
minio=$tools/conda/bin/minio
azurite=$tools/npm/node_modules/.bin/azurite-blob
if [ ! -x "$minio" ] || [ ! -x "$azurite" ]; then
  echo "MinIO or Azurite is missing: run scripts/integration-tools.sh." >&2
  exit 1
fi

dir=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

free_port() {
  node -e 'const s = net.createServer().listen(0, "127.0.0.1", () => { console.log(`${s.address().port}`); s.close() })'
}

# await URL STATUS waits for the server that was started last.
await() {
  local deadline=$((SECONDS + 300))
  until [ "$(curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' "$1")" = "$2" ]; do
    if ! kill -0 $! 2>/dev/null || [ $SECONDS -gt $deadline ]; then
      echo "$1 does not respond:" >&2
      cat "$dir/log" >&2
      exit 1
    fi
    sleep 0.5
  done
}

# The credentials are those in pkg/bucket/blocktest.
VARVE_MINIO=127.0.0.1:$(free_port)
MINIO_ROOT_USER=test MINIO_ROOT_PASSWORD=testsecret MINIO_BROWSER=off MINIO_UPDATE=off \
  "$minio" server --address="$VARVE_MINIO" --certs-dir="$dir/certs" "$dir/data" >>"$dir/log" 2>&1 &
await "http://$VARVE_MINIO/minio/health/cluster" 200

VARVE_AZURITE=127.0.0.1:$(free_port)
AZURITE_ACCOUNTS=varve:bm90LWEtc2VjcmV0 "$azurite" --blobHost=127.0.0.1 --blobPort="${VARVE_AZURITE#*:}" \
  --inMemoryPersistence --skipApiVersionCheck --disableTelemetry --silent >>"$dir/log" 2>&1 &
await "http://$VARVE_AZURITE/" 400

export VARVE_MINIO VARVE_AZURITE
"$@"
