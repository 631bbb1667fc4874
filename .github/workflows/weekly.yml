name: Weekly
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  weekly:
    strategy:
      fail-fast: false
      matrix:
        stage: [exhaustive, matrix, mysql]
    runs-on: ubuntu-latest
    timeout-minutes: 240
    # .ci/run installs Debian packages. Ubuntu ships Chromium only as a snap.
    container:
      image: python:3.15-bookworm
      options: --init --privileged  # debootstrap and buildah mount file systems.
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # The compatibility tests run earlier releases from the history.
      - uses: actions/setup-go@v6
        with:
          go-version-file: participants/go/go.mod
          cache: false
      # The matrix takes the newest Python and the oldest PostgreSQL from conda-forge.
      # The exhaustive stage takes Helm, etcd and kube-apiserver from there, and the mysql stage takes MySQL.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.stage }}

  # Tests the newest Python packages. To adopt them, commit the lock files that this job uploads.
  upgrade:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # The compatibility tests run earlier releases from the history.
      - uses: actions/setup-python@v6
        with:
          python-version: |  # The last is the default. The code generator has no wheel for Python 3.14 or newer.
            3.13
            3.15
      - run: make lock ARGS=--upgrade
      - uses: actions/upload-artifact@v7
        with:
          name: requirements
          path: requirements/*.txt
      - run: make --keep-going check test
