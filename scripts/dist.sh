#!/usr/bin/env bash
# Builds the release archives and their checksums in dist/. Run it with make dist, which sets the build flags.
# Usage: dist.sh VERSION LDFLAGS OS/ARCH...
set -euo pipefail
cd "$(dirname "$0")/.."
version=${1:?set VERSION, because this is not a Git checkout} ldflags=$2
shift 2
: "${1:?no platforms are selected}"

# A version such as 0.1.0-3-g1a2b3c4-dirty has no tag, so links name the commit wherever it is known.
if [ -e .git ]; then revision=$(git rev-parse HEAD); else revision=v$version; fi
sources=https://github.com/${GITHUB_REPOSITORY:-varvedb/varve}/blob/$revision

rm -rf dist
for platform in "$@"; do
  name=varve-$version.${platform/\//-}
  echo "Building dist/$name.tar.gz"
  mkdir -p "dist/$name"
  export GOOS=${platform%/*} GOARCH=${platform#*/}
  "${GO:-go}" build -ldflags "$ldflags" -o "dist/$name/" ./cmd/varve ./cmd/fleetgen
  ./scripts/licenses.sh go "dist/$name/third-party-licenses"
  ./scripts/licenses.sh npm "dist/$name/third-party-licenses"
  # This program runs here, so it is not built for the archive's platform.
  env -u GOOS -u GOARCH "${GO:-go}" run ./docs/archive "dist/$name" "$sources"
  # Without COPYFILE_DISABLE, the tar of macOS adds a file of attributes for each file.
  COPYFILE_DISABLE=1 tar -C dist --owner=0 --group=0 --numeric-owner -czf "dist/$name.tar.gz" "$name"
  rm -r "dist/$name"
done

cd dist
if command -v sha256sum >/dev/null; then sha256=(sha256sum); else sha256=(shasum -a 256); fi
"${sha256[@]}" -- *.tar.gz | tee sha256sums.txt
