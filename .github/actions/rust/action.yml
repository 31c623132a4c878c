name: Rust
description: Installs the version of Rust that Cargo.toml requires, so that a new lint in a later one cannot block a release.

runs:
  using: composite
  steps:
    # Unlike a variable, the default toolchain also applies under .ci/as-root.
    - run: |
        version=$(scripts/rust-version)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$version"
      shell: bash
