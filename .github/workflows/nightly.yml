name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        targets: [test-long, test-stores, test-slurm, faults, race, vulncheck]
    runs-on: ubuntu-latest
    # scripts/tools.sh takes Prometheus 2 from Debian 12 and needs root to update the package index.
    container:
      image: golang:1.27-bookworm
      options: --privileged # The fault tests create network namespaces and mount small disks.
    timeout-minutes: 360
    env:
      GOTOOLCHAIN: auto
    steps:
      - uses: actions/checkout@v4
      # The container's user does not own the checkout, which would make Go's VCS stamping fail.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # MinIO and Helm are installed with micromamba, and Azurite with npm.
      - run: apt-get update -qq && apt-get install -y -qq --no-install-recommends bzip2 iproute2 iptables
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: .ci/nightly ${{ matrix.targets }}
