name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # From release.yml.

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    # scripts/tools.sh takes Prometheus 2 from Debian 12 and needs root to update the package index.
    container: golang:1.27-bookworm
    timeout-minutes: 90
    env:
      GOTOOLCHAIN: auto
    steps:
      - uses: actions/checkout@v4
      # oauth2-proxy is installed with micromamba.
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends bzip2
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # The container's user does not own the checkout, which would make Go's VCS stamping fail.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
