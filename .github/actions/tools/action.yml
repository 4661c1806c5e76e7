name: tools
description: Installs the Rust and the Go that the project needs.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        echo "RUSTUP_TOOLCHAIN=$version" >> "$GITHUB_ENV"
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache-dependency-path: "**/go.sum"
