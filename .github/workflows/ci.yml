name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: Fast tests, targets: lint types test }
          - { name: Simulated tests, targets: determinism test-simulated }
          - { name: Real-process tests, targets: test-processes }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The upgrade test takes the previous release from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # Without root, the tests that use network namespaces would be skipped.
      # The run as a user reaches the checkout through the groups of its owner.
      - run: sudo --preserve-groups env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" .ci/run ${{ matrix.targets }}
