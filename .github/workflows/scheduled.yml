# The checks that are too slow for each commit, or whose results change without one.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        target: [audit, clients, mutants, scale, soak, test-lowest]
        include:
          # Ten seeds of every scenario could exceed the time limit.
          - { target: soak, arguments: "SEEDS=${{ github.run_number }}" }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The lowest versions of the dependencies have no wheels for newer interpreters.
          python-version: "3.11"
      - if: matrix.target == 'clients'
        uses: mamba-org/setup-micromamba@v2
      # Without root, the tests that use network namespaces would be skipped.
      - run: sudo env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" make ${{ matrix.target }} ${{ matrix.arguments }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: sim-failures-${{ matrix.target }}
          path: sim-failures/
          if-no-files-found: ignore
