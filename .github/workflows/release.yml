name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  changelog:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
      - run: scripts/release-notes.sh "${GITHUB_REF_NAME#v}" <CHANGELOG.md

  ci:
    needs: changelog
    uses: ./.github/workflows/ci.yml

  release:
    needs: ci
    runs-on: ubuntu-latest
    timeout-minutes: 120
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # For the previous release.
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
          cache: false # Build releases from source alone.
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: docker/setup-buildx-action@v3
      - name: Name the release
        run: |
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
          echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      - name: Upgrade from the previous release, if there is one
        run: |
          if previous=$(git describe --tags --abbrev=0 --match 'v*' --exclude '*-*' HEAD^); then
            make test-upgrade FROM="$previous"
          fi
      - run: make release
      # Helm uses Docker's credentials too.
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - run: make image IMAGEFLAGS=--push
      - run: .tools/helm/bin/helm push "dist/varve-$VERSION.tgz" "oci://${IMAGE%/*}/charts"
      # The release page comes last, so that it never announces an image or a chart that is missing.
      - name: Create the GitHub release
        env:
          GH_TOKEN: ${{ github.token }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: >-
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Varve $VERSION" --prerelease="$PRERELEASE"
          --notes-file dist/release-notes.md dist/varve-* dist/sha256sums.txt
