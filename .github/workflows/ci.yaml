# The quick lanes that need neither root nor a particular kernel. .ci/run runs the others too, on a dedicated machine.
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
  test:
    name: ${{ matrix.lanes }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        lanes: [lint console rustdoc, clippy unit simulation properties benchmarks-build]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the C libraries and tools
        run: sudo apt-get update && sudo apt-get install -y pkg-config libseccomp-dev libjemalloc-dev shellcheck jq
      - name: Install the oldest supported Rust
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - name: Run the lanes
        run: tests/run ${{ matrix.lanes }}
