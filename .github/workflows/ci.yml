# This workflow passes actionlint, but has not yet run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    strategy:
      fail-fast: false # so that one run reports all failures
      matrix:
        shard: [1, 2, 3]
    runs-on: ubuntu-24.04
    timeout-minutes: 95 # longer than the timeout of .ci/run, which reports where a test hangs
    container:
      image: python:3.14-bookworm # tests/support/programs.txt names Debian's packages
      options: --privileged --init # tests create network namespaces
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the rolling upgrade test takes the earlier release from the history
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, for Vault, Traefik and Helm
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v5
        with:
          node-version-file: tests/checkers/package.json
      - run: .ci/run --shard ${{ matrix.shard }}/${{ strategy.job-total }}
