# The checks that are too slow for each commit, or whose results change without one.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # Without root, the tests that use network namespaces would be skipped.
      # The run as a user reaches the checkout through the groups of its owner.
      - run: sudo --preserve-groups env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" .ci/run

  unprivileged:
    name: Without root
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make test

  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        target: [audit, clients, console, deploy, docs, mutants, scale, soak]
        include:
          # Each week tries another seed.
          - { target: soak, arguments: "SEEDS=${{ github.run_number }}" }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - if: matrix.target == 'clients'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.target == 'deploy'
        uses: azure/setup-helm@v4
      # Without root, the tests that use network namespaces would be skipped.
      - run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" make ${{ matrix.target }} ${{ matrix.arguments }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: sim-failures-${{ matrix.target }}
          path: sim-failures/
          if-no-files-found: ignore
