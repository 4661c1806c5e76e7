name: nightly

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        stages: [all, search]
    uses: ./.github/workflows/gate.yml
    with:
      stages: ${{ matrix.stages }}

  # The README's test command, without root.
  ordinary-user:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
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
      - run: cargo xtask test
