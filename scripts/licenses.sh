#!/usr/bin/env bash
# Copies the licenses and notices of the third-party code in the binaries to DIR/go or DIR/npm, and fails if a package
# has no license. It needs only go or npm, so that each stage of the Dockerfile can run it.
# Usage: licenses.sh go|npm DIR, from the repository root, with the GOOS, GOARCH and GOFLAGS of the build.
set -euo pipefail
shopt -s nullglob nocaseglob
out=${2:?usage: licenses.sh go|npm DIR}/$1
go=${GO:-go}

# collect NAME ROOT DIR copies the files that apply to the code in DIR: those in DIR and in its parents up to ROOT.
# Code that a module took from another project often has its own license in a subdirectory.
collect() {
  local name=$1 root=$2 dir=$3 licensed=false file target
  while [[ $dir == "$root"* ]]; do
    for file in "$dir"/{licen[cs]e,copying}*; do
      if is_document "$file"; then licensed=true; fi
    done
    for file in "$dir"/{licen[cs]e,copying,notice,patents}*; do
      target=$out/$name${file#"$root"}
      if is_document "$file" && [ ! -e "$target" ]; then
        mkdir -p "${target%/*}"
        install -m 644 "$file" "$target"
      fi
    done
    dir=${dir%/*}
  done
  if ! $licensed; then
    echo "$name has no license file in $root." >&2
    exit 1
  fi
}

is_document() { [[ -f $1 && $1 != *.go ]]; }

case $1 in
go)
  goroot=$("$go" env GOROOT)
  # Homebrew moves the license out of GOROOT.
  [ -e "$goroot/LICENSE" ] || goroot=${goroot%/libexec}
  collect std "$goroot" "$goroot"
  format='{{with .Module}}{{if not .Main}}{{.Path}}@{{.Version}}|{{.Dir}}|{{$.Dir}}{{end}}{{end}}'
  "$go" list -deps -f "$format" ./cmd/varve ./cmd/fleetgen | while IFS='|' read -r name root dir; do
    collect "$name" "$root" "$dir"
  done
  ;;
npm)
  # The first line is the UI itself.
  npm ls --prefix web --omit=dev --all --parseable | tail -n +2 | while read -r dir; do
    name=${dir#*/web/node_modules/}
    case $name in esbuild | @esbuild/*) continue ;; esac # The bundler is not part of the bundle.
    collect "$name" "$dir" "$dir"
    # Scanners cannot recognize a package in the minified bundle. This file puts it in the SBOM.
    install -m 644 "$dir/package.json" "$out/$name"
  done
  ;;
*)
  echo "Unknown ecosystem $1: want go or npm." >&2
  exit 1
  ;;
esac
