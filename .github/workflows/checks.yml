# For a pull request: lint, and the tests of `make test`. `.ci/run` has the long tests too.
name: checks
on:
  pull_request:
permissions:
  contents: read
concurrency:
  group: checks-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        target: [lint, test]
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with: {fetch-depth: 0} # the checks of compatibility read earlier releases
      - uses: actions/setup-python@v5
        with: {python-version: "3.11"}
      - run: make ${{ matrix.target }}
