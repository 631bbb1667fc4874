name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:  # The release workflow runs these jobs on each tag.
permissions:
  contents: read
jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: |  # The last is the default. The code generator has no wheel for Python 3.14 or newer.
            3.13
            3.15
      - run: make -j3 --output-sync check

  test:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.15"]  # the oldest and the newest of the classifiers in pyproject.toml
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # The compatibility tests run earlier releases from the history.
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          allow-prereleases: true  # This applies only while a version has no final release.
      - run: make test PYTHON=python${{ matrix.python }}

  full:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # .ci/run installs Debian packages. Ubuntu ships Chromium only as a snap.
    container:
      image: python:3.15-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0  # The compatibility tests run earlier releases from the history.
      - uses: actions/setup-go@v6
        with:
          go-version-file: participants/go/go.mod
          cache: false
      # .ci/run takes a faster Python, grpcurl, Helm, Compose and actionlint from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The first stage uses Debian's own Python if that can create environments.
      - run: apt-get -qq update && apt-get -qq install --no-install-recommends python3-venv
      - run: .ci/run
