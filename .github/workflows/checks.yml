# For a pull request or a release: lint, and the tests of `make test`. `.ci/run` has the long tests too.
name: checks
on:
  pull_request:
  workflow_call:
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
        include:
          - {target: lint, os: ubuntu-24.04}
          - {target: test, os: ubuntu-24.04}
          - {target: test, os: macos-15}
    name: make ${{ matrix.target }} (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with: {fetch-depth: 0} # the checks of compatibility read earlier releases
      - uses: actions/setup-python@v6
        with: {python-version-file: .python-version}
      - uses: actions/setup-node@v6
        with: {node-version-file: .node-version}
      # With CI set, the test of leader election fails without etcd.
      - if: matrix.target == 'test' && runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends etcd-server
      - if: matrix.target == 'test' && runner.os == 'macOS'
        run: brew install etcd
      - run: make ${{ matrix.target }}
