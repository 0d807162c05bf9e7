#!/usr/bin/env bash
# Prints a version's section of the changelog, and fails unless that section has a date and some text.
# Usage: release-notes.sh VERSION <CHANGELOG.md
set -euo pipefail
version=${1:-}

# Image tags cannot hold the + of build metadata.
if [[ ! $version =~ ^[0-9]+\.[0-9]+\.[0-9]+(-[0-9A-Za-z.-]+)?$ ]]; then
  echo "\"$version\" is not a release version, such as 0.1.0 or 0.1.0-rc.1." >&2
  exit 1
fi

notes=$(awk -v version="$version" '
  /^## / { selected = $2 == version && $3 ~ /^\(20[0-9][0-9]-[01][0-9]-[0-3][0-9]\)$/; next }
  selected')
if [[ ! $notes =~ [^[:space:]] ]]; then
  echo "CHANGELOG.md has no notes under a heading \"## $version (YYYY-MM-DD)\"." >&2
  exit 1
fi

# Links to files must also work on the release's page, and show the files as they were released.
base=https://github.com/${GITHUB_REPOSITORY:-varvedb/varve}/blob/v$version
sed -E -e '/./,$!d' -e "s|\]\(([^):#][^):]*)\)|]($base/\1)|g" <<<"$notes"
