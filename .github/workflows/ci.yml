name: ci
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 25
    strategy:
      fail-fast: false
      matrix:
        include:
          - python: "3.15"
            make-arguments: ""
          - python: "3.10"
            make-arguments: test-extra NAME=python310 TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
    name: Python ${{ matrix.python }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          # The last version becomes `python3`. The job for 3.10 needs both, because it trains with both in one run.
          python-version: |
            ${{ matrix.python }}
            3.15
          cache: pip
          cache-dependency-path: constraints.txt
      # The container tests kill processes and drop packets, which requires root.
      - run: sudo env "PATH=$PATH" bash .ci/run ${{ matrix.make-arguments }}
  platforms:
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest]
    name: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - run: python -m pip install --constraint constraints.txt --editable ".[lab,metrics]" hypothesis pytest pytest-timeout
      - run: python -m pytest -m "not long" tests/platforms
