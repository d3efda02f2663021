# Runs the stages of .ci/run. actionlint accepts this file, but it has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.stages }}
    strategy:
      fail-fast: false
      matrix:
        # The first is plain .ci/run, and the others are the stages of `full`.
        stages: [merge, service, verl training, engine avx2, gpu oldest]
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: python:3.11-bookworm
      # Ray's object store needs shared memory, and a test creates a network namespace.
      options: --init --shm-size 4g --cap-add SYS_ADMIN --cap-add NET_ADMIN
    env:
      TORCH_SPEC: torch==2.13.0+cpu
      PIP_NO_CACHE_DIR: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # Some tests run the clients of earlier releases.
          persist-credentials: false
      - name: Set up
        env:
          # Only this step gets the CPU builds, because the gpu stage installs a CUDA build.
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
        run: |
          git config --system --add safe.directory "$PWD"
          bash .ci/run setup
      - name: Check
        run: bash .ci/run ${{ matrix.stages }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.stages }}
          path: out/ci
