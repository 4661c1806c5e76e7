name: macos

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  short:
    strategy:
      fail-fast: false
      matrix:
        # arm64 and amd64
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      ETCHED_BIN: ${{ github.workspace }}/target/debug/etched
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/tools
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: cargo build --locked --package etched
      - name: Test the platform-specific code
        run: >
          cargo test --locked --lib --package etched-wal --package etched-storage --package etched-tls
          --package etched-prometheus --package etched-system
      - name: Test the embedded server
        run: |
          cargo test --locked --doc --package etched-server
          cargo test --locked --test embedded --package etched-server -- --skip leave_nothing_in_their_process
      - name: Test the Go fixture
        run: go test -count=1 ./...
        working-directory: packaging/go/etched
      - name: Test the Python fixture
        run: python3 packaging/python/check.py --source
