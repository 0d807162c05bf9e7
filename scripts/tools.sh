#!/usr/bin/env bash
# Installs the external programs that some tests need into .tools, unless they are already present:
#   .tools/prometheus-2  Debian's Prometheus, used as an older remote write sender
#   .tools/promtool-2    Debian's promtool, used as an older reader of TSDB blocks
#   .tools/alertmanager  Debian's Alertmanager, used to count the notifications that rulers cause
#   .tools/prometheus-3  the Prometheus version that Varve links, used as the PromQL reference
#   .tools/duckdb        DuckDB, used as an independent reader of the bucket (requires a C compiler)
#   .tools/victoria-metrics-debian  Debian's VictoriaMetrics, used as a source of imports
#   .tools/nginx         Debian's nginx, used as a proxy in front of the web UI
#   .tools/oauth2-proxy  conda-forge's oauth2-proxy, used for single sign-on (requires micromamba)
set -euo pipefail
cd "$(dirname "$0")/.."
mkdir -p .tools

tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

# unpack PACKAGE extracts a Debian package into $tmp.
unpack() (
  cd "$tmp"
  apt-get download "$1" >/dev/null 2>&1 || { apt-get update -qq && apt-get download "$1" >/dev/null; }
  dpkg -x "$1"_*.deb .
)

if [ ! -x .tools/prometheus-2 ] || [ ! -x .tools/promtool-2 ]; then
  unpack prometheus
  cp "$tmp/usr/bin/prometheus" .tools/prometheus-2
  cp "$tmp/usr/bin/promtool" .tools/promtool-2
fi

if [ ! -x .tools/victoria-metrics-debian ]; then
  unpack victoria-metrics
  cp "$tmp/usr/bin/victoria-metrics" .tools/victoria-metrics-debian
fi

# Debian's Alertmanager reads its templates from a fixed directory in /usr/share. To run it without installing it,
# replace that path in the binary with a relative one of the same length, and start it from a wrapper.
if [ ! -x .tools/alertmanager ]; then
  unpack prometheus-alertmanager
  mkdir -p .tools/alertmanager.d/usr/share
  cp -r "$tmp/usr/share/prometheus" .tools/alertmanager.d/usr/share
  LC_ALL=C sed 's|/usr/share/prometheus/alertmanager|usr//share/prometheus/alertmanager|g' \
    "$tmp/usr/bin/prometheus-alertmanager" >.tools/alertmanager.d/alertmanager
  printf '#!/bin/sh\ncd "$0.d" && exec ./alertmanager "$@"\n' >.tools/alertmanager
  chmod +x .tools/alertmanager .tools/alertmanager.d/alertmanager
fi

if [ ! -x .tools/nginx ]; then
  unpack nginx
  cp "$tmp/usr/sbin/nginx" .tools/nginx
fi

if [ ! -x .tools/oauth2-proxy ]; then
  if command -v micromamba >/dev/null; then
    micromamba create --quiet --yes --prefix "$tmp/conda" --channel conda-forge oauth2-proxy=7.15.1
    cp "$tmp/conda/bin/oauth2-proxy" .tools/oauth2-proxy
  else
    echo "No micromamba found: not installing .tools/oauth2-proxy. The tests of single sign-on will be skipped." >&2
  fi
fi

# dedupelabels must match Varve's Makefile: the tag changes the label hash by which limit_ratio selects series, and
# matching flags lets both builds share the Go build cache. The tests do not need the service discovery plugins.
tags=remove_all_sd,dedupelabels
version=$(go list -m -f '{{.Version}}' github.com/prometheus/prometheus)
if [ ! -x .tools/prometheus-3 ] || [ "$(cat .tools/prometheus-3.version 2>/dev/null)" != "$version $tags" ]; then
  (cd / && GOBIN="$OLDPWD/.tools/bin" GOFLAGS='-buildvcs=false -trimpath -gcflags=all=-dwarf=false' \
    go install -tags "$tags" \
    -ldflags "-s -w -X github.com/prometheus/common/version.Version=3.${version#v0.3}" \
    "github.com/prometheus/prometheus/cmd/prometheus@$version")
  mv .tools/bin/prometheus .tools/prometheus-3
  rmdir .tools/bin
  echo "$version $tags" >.tools/prometheus-3.version
fi

if command -v "$(go env CC)" >/dev/null; then
  (cd scripts/duckdb && CGO_ENABLED=1 GOFLAGS=-buildvcs=false go build -ldflags '-s -w' -o ../../.tools/duckdb .)
else
  echo "No C compiler ($(go env CC)) found: not building .tools/duckdb. The analytics tests will be skipped." >&2
fi
ls -l .tools
