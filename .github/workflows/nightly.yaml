# Long chaos and fuzz runs with fresh seeds, and end-to-end installation tests. Each run prints its seed.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  chaos:
    strategy:
      fail-fast: false
      matrix:
        command:
          - system-test crash --kills 100
          - system-test cluster --seconds 900
          - system-test collector --seconds 900
          - system-test power-loss -- --share 1 --mutations --seed "$(date +%s)"
          - system-test fuzz-requests --count 200000 --seed "$(date +%s)"
          - system-test fuzz-queries --seconds 900 --seed "$(date +%s)"
          - system-test fuzz-stored --seconds 900 --seed "$(date +%s)"
          - xtask sim --seeds 300 --from "$((GITHUB_RUN_NUMBER * 1000))"
          - test -p skald-querier --test differential
          - test -p skald-sim --test differential
    env:
      SKALD_SEEDS: 1000
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: rustup default 1.100 && sudo apt-get update && sudo apt-get install -y faketime strace
      - uses: Swatinem/rust-cache@v2
      - run: cargo ${{ matrix.command }}

  midnight:
    strategy:
      fail-fast: false
      matrix:
        start: ["23:57", "00:25"]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: rustup default 1.100 && sudo apt-get update && sudo apt-get install -y faketime
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --workspace --no-run
      # rustdoc hangs under faketime. The skipped tests compare the clock with times from the kernel, which it does not shift.
      - run: >-
          TZ=UTC faketime -m --exclude-monotonic "tomorrow ${{ matrix.start }}" cargo test --workspace --tests --
          --skip reads_generation_of_path_that_appeared_during_downtime --skip truncates_by_position_size_and_age
          --skip exports_process_metrics --skip safety::tenants --skip deletes_a_tenant

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories

  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: deploy/tests/compose.sh

  kubernetes:
    strategy:
      fail-fast: false
      matrix:
        tool: [kubectl, helm]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: helm/kind-action@v1
      - run: deploy/tests/growth.sh ${{ matrix.tool }} "$(deploy/image.sh)"

  agents:
    strategy:
      fail-fast: false
      matrix:
        agent: [alloy, fluent-bit]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: helm/kind-action@v1
      - run: deploy/tests/agents.sh "$(deploy/image.sh)" ${{ matrix.agent }}
