# Publishes the version of a pushed tag: see docs/internals/releases.md. scripts/publish has the logic.
# This workflow passes actionlint, but has not yet run on GitHub.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }} # a second run for the same tag waits

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the history decides which commit sets the version
          persist-credentials: false
      - run: scripts/publish check "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}

  # scripts/release builds images only for its own machine. Both jobs build the packages for both architectures,
  # because each server image offers the agent to all hosts.
  build:
    needs: check
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04, files: dist}
          - {architecture: arm64, runner: ubuntu-24.04-arm, files: dist/*_arm64.oci.tar}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container:
      image: python:3.14-bookworm # scripts/release installs Debian's build tools, and needs root for the images
      options: --privileged --init # mmdebstrap mounts file systems
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/publish build "$GITHUB_REF_NAME"
        env:
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.architecture }}
          path: ${{ matrix.files }}
          if-no-files-found: error
          overwrite: true
          compression-level: 0
          retention-days: 7 # for so long, the job `upload` can run again without a new build

  upload:
    needs: build
    runs-on: ubuntu-24.04 # has gh and skopeo
    timeout-minutes: 45
    permissions:
      contents: write # the GitHub release
      packages: write # the images and the chart
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - run: scripts/publish upload "$GITHUB_REF_NAME" "ghcr.io/$GITHUB_REPOSITORY"
        env:
          GH_TOKEN: ${{ github.token }}
          SIGNING_KEY: ${{ secrets.SIGNING_KEY }}
