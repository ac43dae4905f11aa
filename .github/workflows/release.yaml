# Pushing a tag vX.Y.Z publishes that version. Started by hand, the workflow builds and tests the same files, and publishes nothing.
# The steps are those of `cargo xtask release`. RELEASING.md says what to set up first.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: write
  packages: write

env:
  SKALD_REVISION: ${{ github.sha }}
  SKALD_BRANCH: ${{ github.ref_name }}
  REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
  TAG: ${{ github.event_name == 'push' && github.ref_name || '' }}

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install -y debootstrap debian-archive-keyring systemd-container
          micromamba create -y -q -p "$RUNNER_TEMP/tools" -c conda-forge mdbook kubernetes-helm
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: cargo xtask release --repository "$REPOSITORY" build ${TAG:+--tag "$TAG"}
      - run: cargo xtask release --repository "$REPOSITORY" test
        env:
          GH_TOKEN: ${{ github.token }}
      - name: Publish
        if: env.TAG != ''
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          cargo xtask release --repository "$REPOSITORY" publish

  # These start after the release is out, so they can neither fail it nor delay it.
  other-platforms:
    needs: release
    continue-on-error: true
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo xtask release --repository "$REPOSITORY" build ${TAG:+--tag "$TAG"}
      - name: Attach
        if: env.TAG != ''
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          [[ $RUNNER_OS != Linux ]] || docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          cargo xtask release --repository "$REPOSITORY" attach

  # This is off until the owner has registered the name on PyPI.
  pypi:
    needs: release
    if: github.event_name == 'push' && vars.PUBLISH_TO_PYPI == 'true'
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      contents: read
      id-token: write
    steps:
      - run: gh release download "$TAG" --repo "$REPOSITORY" --pattern '*.whl' --dir dist
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: pypa/gh-action-pypi-publish@release/v1
