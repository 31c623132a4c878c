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
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/rust
      # The examples and the chart's tools need newer toolchains than the runner has.
      - uses: actions/setup-go@v7
        with:
          go-version-file: examples/consumers/go/go.mod
          cache: false
      - uses: actions/setup-python@v7
        id: python
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      # The runner's Maven downloads its successor.
      - run: |
          mvn --batch-mode --quiet dependency:copy \
            "-Dartifact=org.apache.maven:apache-maven:$VERSION:tar.gz:bin" -DoutputDirectory=.
          tar -xzf "apache-maven-$VERSION-bin.tar.gz"
          echo "$RUNNER_TEMP/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
        working-directory: ${{ runner.temp }}
        env:
          VERSION: 3.10.3
      # The cache has the downloaded programs and the compiled dependencies. Its virtual environments link to one
      # release of Python.
      - uses: actions/cache@v6
        with:
          path: |
            ${{ env.WALPOST_CACHE }}
            ~/.cargo/registry
          key: ${{ matrix.part }}-${{ steps.python.outputs.python-version }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.github/actions/rust/action.yml', 'scripts/stack', 'scripts/deps') }}
      # Some tests mount file systems and create namespaces, and in CI no test may be skipped.
      - run: .ci/as-root env "WALPOST_CACHE=$WALPOST_CACHE" .ci/run ${{ matrix.part }}
      # The cache is saved by the runner's user, and walpost itself is compiled again in every run.
      - run: |
          .ci/as-root cargo clean --target-dir "$WALPOST_CACHE/target" --package walpost --package walpost-tests
          sudo chown -R "$USER" "$WALPOST_CACHE" ~/.cargo/registry
