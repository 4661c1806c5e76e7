name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
      - name: Check that the tag matches the workspace version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Check the repository URL in Cargo.toml
        run: grep --fixed-strings --line-regexp "repository = \"$GITHUB_SERVER_URL/$GITHUB_REPOSITORY\"" Cargo.toml

  gate:
    needs: version
    uses: ./.github/workflows/gate.yml
    with:
      stages: all

  macos:
    needs: version
    uses: ./.github/workflows/macos.yml

  advisories:
    needs: version
    uses: ./.github/workflows/advisories.yml

  files:
    needs: [gate, macos, advisories]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The images take their C library from the Debian that builds them. The check needs root and namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: ./.github/actions/tools
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      # The builds of actions/setup-python need a newer C library than this container has.
      - run: |
          micromamba create --yes --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
          echo /opt/python/bin >> "$GITHUB_PATH"
      - run: >
          apt-get update && apt-get install --yes --no-install-recommends
          openssl debootstrap systemd-container rpm qemu-user
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: cargo xtask dist --check
      - uses: actions/upload-artifact@v4
        with:
          name: files
          path: target/dist/[0-9]*/*
          if-no-files-found: error

  publish:
    needs: files
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: files
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          notes="[Changes]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)"
          find . -type f -exec gh release create "$GITHUB_REF_NAME" --verify-tag --notes "$notes" {} +

  site:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/tools
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: cargo xtask site
      - uses: actions/upload-pages-artifact@v4
        with:
          path: target/site/book

  # A job of its own, so that no build script or downloaded tool gets these permissions.
  pages:
    needs: site
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
