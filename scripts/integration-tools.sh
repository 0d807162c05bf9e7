#!/usr/bin/env bash
# Installs the programs that make test-long and make test-stores need into .tools, unless they are present:
#   .tools/conda       MinIO and its client, the DuckDB CLI with httpfs, pandas and Polars (from conda-forge)
#   .tools/helm        Helm (from conda-forge)
#   .tools/kubectl     kubectl and jq (from conda-forge)
#   .tools/kubernetes  The control plane of Kubernetes, and etcd (from conda-forge, on Linux only)
#   .tools/seaweedfs-* A version of SeaweedFS without atomic conditional writes, and one with them (from conda-forge)
#   .tools/npm         Azurite, the Azure Storage emulator (from npm)
# With the argument "release", it installs only what make release needs: Helm, and Syft in .tools/syft.
set -euo pipefail
cd "$(dirname "$0")/.."
mkdir -p .tools

# require PROGRAM PURPOSE
require() {
  if ! command -v "$1" >/dev/null; then
    echo "$1 must be on the PATH to install $2." >&2
    exit 1
  fi
}

# conda_env NAME PURPOSE PACKAGE... creates .tools/NAME. Changing one environment does not reinstall the others.
conda_env() {
  local prefix=$PWD/.tools/$1 purpose=$2
  shift 2
  if [ "$(cat "$prefix.version" 2>/dev/null)" != "$*" ]; then
    require micromamba "$purpose from conda-forge"
    rm -rf "$prefix" "$prefix.version"
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$@"
    echo "$*" >"$prefix.version"
  fi
}

conda_env helm Helm kubernetes-helm=4.2.0
if [ "${1:-}" = release ]; then
  conda_env syft Syft syft=1.44.0
  exit
fi

conda_env conda "MinIO, DuckDB, pandas and Polars" \
  minio-server=2025.01.20 minio-client=2025.08.13 duckdb-cli=1.5.1 duckdb-extension-httpfs=1.5.1 \
  pandas=3 pyarrow=24 polars=1
conda_env seaweedfs-4.09 SeaweedFS seaweedfs=4.09
conda_env seaweedfs-4.18 SeaweedFS seaweedfs=4.18
conda_env kubectl kubectl kubernetes-client=1.34.3 jq=1
if [ "$(uname)" = Linux ]; then
  conda_env kubernetes Kubernetes kubernetes-server=1.34.3 etcd=3.4.16
fi

azurite=azurite@3.35.0
require node "and run Azurite"
if [ "$(cat .tools/npm.version 2>/dev/null)" != "$azurite" ]; then
  require npm Azurite
  rm -rf .tools/npm .tools/npm.version
  mkdir .tools/npm
  npm install --prefix .tools/npm --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel=error "$azurite"
  echo "$azurite" >.tools/npm.version
fi
