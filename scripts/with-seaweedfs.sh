#!/usr/bin/env bash
# Runs a command while a version of SeaweedFS listens on loopback:
#   scripts/with-seaweedfs.sh 4.09 go test -run TestProbeOfSeaweedFS ./pkg/bucket
# scripts/integration-tools.sh installs 4.09 and 4.18 into .tools. VARVE_TOOLS names another such directory.
set -euo pipefail
version=$1
shift
weed=${VARVE_TOOLS:-$(dirname "$0")/../.tools}/seaweedfs-$version/bin/weed
if [ ! -x "$weed" ]; then
  echo "SeaweedFS $version is missing: run scripts/integration-tools.sh." >&2
  exit 1
fi

dir=$(mktemp -d)
trap 'kill -KILL $(jobs -p) 2>/dev/null || true; wait 2>/dev/null; rm -rf "$dir"' EXIT

# The server also listens 10,000 above each of its four ports. All are below the range of ephemeral ports.
port=$((12000 + RANDOM % 8000))
AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=testsecret "$weed" server -dir="$dir" -ip=127.0.0.1 -ip.bind=127.0.0.1 \
  -s3 -s3.port=$port -s3.port.iceberg=0 -master.port=$((port + 1)) -volume.port=$((port + 2)) \
  -filer.port=$((port + 3)) -master.volumeSizeLimitMB=64 -volume.max=100 -master.telemetry=false >"$dir/log" 2>&1 &

deadline=$((SECONDS + 300))
until curl --silent --fail --noproxy '*' --output /dev/null --aws-sigv4 aws:amz:local:s3 --user test:testsecret \
  --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --request PUT "http://127.0.0.1:$port/varve"; do
  if ! kill -0 $! 2>/dev/null || [ $SECONDS -gt $deadline ]; then
    echo "SeaweedFS does not respond:" >&2
    cat "$dir/log" >&2
    exit 1
  fi
  sleep 0.5
done

VARVE_SEAWEEDFS=127.0.0.1:$port VARVE_SEAWEEDFS_VERSION=$version "$@"
