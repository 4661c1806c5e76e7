name: gate

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      stages:
        description: The arguments of .ci/run
        type: string
        required: true

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.stages && 300 || 100 }}
    # The tests need root and namespaces, and the images take their C library from the Debian that builds them.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The stage `upgrades` builds the last release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: ./.github/actions/tools
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      # The builds of actions/setup-python need a newer C library than this container has.
      - run: |
          micromamba create --yes --prefix /opt/python --channel conda-forge "python=$(cat .python-version)"
          echo /opt/python/bin >> "$GITHUB_PATH"
      - run: .ci/run ${{ inputs.stages }}
