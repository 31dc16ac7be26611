name: nightly
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 210
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      # The container tests kill processes and drop packets, which requires root. The emulated GPU needs a CPU build.
      - run: sudo env "PATH=$PATH" bash .ci/run test-all TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
  versions:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Oldest PyTorch
            make-arguments: test-extra NAME=versions
          - name: Oldest dependencies
            make-arguments: test-extra NAME=oldest
          - name: Oldest Python
            make-arguments: test-extra NAME=python310
    name: ${{ matrix.name }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          # The last version becomes `python3`.
          python-version: |
            3.10
            3.11
            3.15
      - run: make ${{ matrix.make-arguments }} TORCH_INDEX_URL=https://download.pytorch.org/whl/cpu
