# The steps are in scripts/release, where they can be run by hand.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # A mistake in the tag or in the repository's variables is reported before the long jobs begin.
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: scripts/release check "$GITHUB_REF_NAME"
      - run: |
          : "${REGISTRY:?set the repository variable REGISTRY to the host of its container registry}"
        env:
          REGISTRY: ${{ vars.REGISTRY }}

  test:
    needs: check
    uses: ./.github/workflows/ci.yml

  build:
    needs: check
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/rust
      - run: command -v buildah || { sudo apt-get update && sudo apt-get install -y buildah; }
      - run: .ci/as-root scripts/release build dist --pull
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.architecture }}
          path: dist
          if-no-files-found: error

  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: dist
          merge-multiple: true
      - run: scripts/release finish dist
      - run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<<"$TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin "$REGISTRY" <<<"$TOKEN"
          scripts/release push dist "$REGISTRY/$GITHUB_REPOSITORY"
        shell: bash
        env:
          REGISTRY: ${{ vars.REGISTRY }}
          TOKEN: ${{ github.token }}
      - run: scripts/release notes | gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes-file -
        shell: bash
        env:
          GH_TOKEN: ${{ github.token }}
