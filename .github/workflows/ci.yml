# Checked with actionlint, but not yet run on GitHub. It needs no variables or secrets, so it also works for forks.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  actionlint:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: docker://rhysd/actionlint:1.7.11

  test:
    name: ${{ matrix.targets }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.targets == 'test-all' && 360 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        # Weekly and manual runs take every case.
        targets: ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '["test-all"]' || '["test", "test-ci"]') }}
    container:
      image: python:3.15-bookworm
      # The tests create network namespaces and mounts, and kill processes whose children must then be reaped.
      options: --privileged --init --shm-size 4g
    env:
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # Only pyright needs Node.js.
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ matrix.targets }}
      - name: Keep the test durations
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v4
        with:
          name: durations ${{ matrix.targets }}
          path: build/durations
          overwrite: true
