# Pushing a vX.Y.Z tag publishes wheels, binaries, a multi-arch image, the Helm chart and the book under the repository that
# runs this workflow. The sources do not name that repository, so its address is filled in here.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  SKALD_SOURCE: ${{ github.server_url }}/${{ github.repository }}
  SKALD_REVISION: ${{ github.sha }}
  SKALD_BRANCH: ${{ github.ref_name }}

defaults:
  run:
    # Naming the shell enables pipefail.
    shell: bash

jobs:
  linux:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-22.04}
          - {arch: arm64, runner: ubuntu-22.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - run: cargo xtask tidy --tag "$GITHUB_REF_NAME"
      - run: cargo xtask dist --image --out release --source "$SKALD_SOURCE" --maintainer "$(git log -1 --format='%an <%ae>')"
      - name: Upgrade from the previous release, and roll back
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          tags=$(gh release list --exclude-drafts --exclude-pre-releases --limit 1000 --json tagName --jq '.[].tagName')
          previous=$(printf '%s\n' "$tags" "$GITHUB_REF_NAME" | sort --version-sort --unique |
            awk -v tag="$GITHUB_REF_NAME" '$0 == tag { print last } { last = $0 }')
          if [[ -z $previous ]]; then
            echo "::notice::There is no previous release to upgrade from."
            exit
          fi
          mkdir target/previous
          gh release download "$previous" --pattern 'skald-*-linux-${{ matrix.arch }}.tar.gz' --output - |
            tar -xz -C target/previous --strip-components 1
          cargo system-test upgrade --zones --previous target/previous/skald --binary "target/$(uname -m)-unknown-linux-gnu/dist/skald"
      # One of the two builds of the pure wheel is enough.
      - if: matrix.arch != 'amd64'
        run: rm release/*-any.whl
      - uses: actions/upload-artifact@v4
        with:
          name: linux-${{ matrix.arch }}
          path: release/skald*

  macos:
    runs-on: macos-14
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.95
      - run: cargo build --locked --profile dist
      - run: tar -czf "skald-${GITHUB_REF_NAME#v}-darwin-arm64.tar.gz" LICENSE README.md -C target/dist skald
      - uses: actions/upload-artifact@v4
        with:
          name: darwin-arm64
          path: skald-*.tar.gz

  publish:
    needs: [linux, macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: release
          merge-multiple: true
      - name: Install the package and the archive
        run: |
          sudo apt-get update
          sudo apt-get install -y debootstrap debian-archive-keyring systemd-container
          (cd release && sha256sum skald* >SHA256SUMS)
          sudo deploy/tests/debian.sh release/*_amd64.deb
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Build the book
        run: |
          micromamba create -y -q -p "$PWD/target/conda" -c conda-forge mdbook
          MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL=$SKALD_SOURCE target/conda/bin/mdbook build docs
          tar -czf "release/skald-${GITHUB_REF_NAME#v}-book.tar.gz" -C target book
      - name: Extract the release notes, with absolute links
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { selected = $2 == version; next } selected' CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($SKALD_SOURCE/blob/$GITHUB_REF_NAME/\1)|g" >notes.md
      - name: Push the image
        run: |
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY,,}:$version
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "release/skald-$version-image-$arch.tar.gz"
            docker tag "skald:$version" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
      - name: Push the chart, pointing at that image
        run: |
          home=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          sed -i -e "s|^    repository: skald\$|    repository: ghcr.io/${GITHUB_REPOSITORY,,}|" \
            -e "s|^  runbookUrl: .*|  runbookUrl: $home/blob/$GITHUB_REF_NAME/docs/runbooks.md|" \
            deploy/helm/values.yaml deploy/helm/files/generated/values.yaml
          printf 'home: %s\nsources: ["%s"]\n' "$home" "$home" >>deploy/helm/Chart.yaml
          helm package deploy/helm --destination release
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push release/skald-*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Create the release
        working-directory: release
        run: |
          sha256sum skald* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file ../notes.md ./*

  # PyPI must list this workflow and environment as a trusted publisher of skald-logs.
  pypi:
    needs: publish
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: linux-*
          path: release
          merge-multiple: true
      - run: mkdir dist && mv release/*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
