name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    name: ${{ matrix.suite }}
    strategy:
      fail-fast: false
      matrix:
        # The first three together are what `.ci/run` does without an argument.
        suite: [lints, cargo-tests, system-tests, slow]
    runs-on: ubuntu-24.04
    # .ci/run installs Debian packages.
    container:
      image: rust:1.100-bookworm
      # The partition test creates network namespaces.
      options: --init --privileged
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y python3-venv && rustup component add clippy rustfmt
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.suite }}
      - run: bash .ci/run ${{ matrix.suite }}

  # Linux on amd64 is the supported platform. A failure on another one is shown, and does not fail the workflow.
  other-platforms:
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-26, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --workspace --locked --no-fail-fast
