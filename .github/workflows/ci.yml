name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [lint, test, test-slow]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      WALPOST_CACHE: /var/tmp/walpost-cache
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/rust
      # The examples and the chart's tools need a newer Go than the runner has.
      - uses: actions/setup-go@v6
        with:
          go-version-file: examples/consumers/go/go.mod
          cache: false
      # The cache has the downloaded programs and the compiled dependencies.
      - uses: actions/cache@v5
        with:
          path: |
            ${{ env.WALPOST_CACHE }}
            ~/.cargo/registry
          key: ${{ matrix.part }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/actions/rust/action.yml', 'scripts/stack', 'scripts/deps') }}
      # Some tests mount file systems and create namespaces, and in CI no test may be skipped.
      - run: .ci/as-root env "WALPOST_CACHE=$WALPOST_CACHE" .ci/run ${{ matrix.part }}
      # The cache is saved by the runner's user, and walpost itself is compiled again in every run.
      - run: |
          .ci/as-root cargo clean --target-dir "$WALPOST_CACHE/target" --package walpost --package walpost-tests
          sudo chown -R "$USER" "$WALPOST_CACHE" ~/.cargo/registry
