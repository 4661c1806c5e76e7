name: advisories

# A new advisory needs no commit, so this also runs each week.
on:
  push:
    branches: [main]
  schedule:
    - cron: "17 5 * * 1"
  workflow_call:

permissions:
  contents: read

jobs:
  deny:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/tools
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked check advisories
