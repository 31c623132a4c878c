name: Rust
description: Installs a fixed version of Rust, so that a new lint in the runner's version cannot block a release.

runs:
  using: composite
  steps:
    # Unlike a variable, the default toolchain also applies under .ci/as-root.
    - run: |
        rustup toolchain install "$VERSION" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$VERSION"
      shell: bash
      env:
        VERSION: 1.95.0
