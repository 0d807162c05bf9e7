#!/usr/bin/env bash
# Builds the files of a release in dist/, and publishes nothing. Run it with make release.
# Usage: release.sh VERSION IMAGE
set -euo pipefail
cd "$(dirname "$0")/.."
version=$1 image=$2

# This comes first, so that a wrong tag fails before the long build.
notes=$(./scripts/release-notes.sh "$version" <CHANGELOG.md)
./scripts/integration-tools.sh release
make dist VERSION="$version"
echo "$notes" >dist/release-notes.md

for archive in dist/*.tar.gz; do
  SYFT_CHECK_FOR_APP_UPDATE=false .tools/syft/bin/syft scan "file:$archive" \
    --override-default-catalogers go-module-binary-cataloger,javascript-package-cataloger,file \
    --source-name varve --source-version "$version" --output "spdx-json=${archive%.tar.gz}.spdx.json"
done

# Unlike the chart in the repository, the released chart has a default image.
cp -RL deploy/helm/varve dist/chart
cp LICENSE dist/chart
sed "s|^  repository: \"\"|  repository: $image|" deploy/helm/varve/values.yaml >dist/chart/values.yaml
helm=.tools/helm/bin/helm
$helm package dist/chart --version "$version" --app-version "$version" --destination dist
rm -r dist/chart
chart=("dist/varve-$version.tgz" --set auth.existingSecret=example)
$helm lint --strict "${chart[@]}"
if ! $helm template "${chart[@]}" | grep -F "$image:$version"; then
  echo "The packaged chart does not use the image $image:$version." >&2
  exit 1
fi

cd dist
if command -v sha256sum >/dev/null; then sha256=(sha256sum); else sha256=(shasum -a 256); fi
"${sha256[@]}" -- varve-* >sha256sums.txt
