# Pushing a vX.Y.Z tag publishes binaries, a multi-arch image and the Helm chart under the repository that runs this
# workflow.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  linux:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-22.04}
          - {arch: arm64, runner: ubuntu-22.04-arm}
    # The runners' glibc must not be newer than the base image's.
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - name: Check the version
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "appVersion: ${GITHUB_REF_NAME#v}" deploy/helm/Chart.yaml
      - run: rustup default 1.95
      - run: SKALD_REVISION=$GITHUB_SHA SKALD_BRANCH=$GITHUB_REF_NAME cargo xtask dist --image --out release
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
      - run: SKALD_REVISION=$GITHUB_SHA SKALD_BRANCH=$GITHUB_REF_NAME cargo build --locked --profile dist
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
          sed -i "s|^    repository: skald\$|    repository: ghcr.io/${GITHUB_REPOSITORY,,}|" deploy/helm/values.yaml
          helm package deploy/helm --version "${GITHUB_REF_NAME#v}" --destination release
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm push release/skald-*.tgz "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Create the release
        working-directory: release
        run: |
          sha256sum skald* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes ./*
