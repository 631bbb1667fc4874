name: CI
on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
permissions:
  contents: read
jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # .ci/run installs Debian packages. Ubuntu ships Chromium only as a snap.
    container:
      image: python:3.11-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # The compatibility tests run earlier releases from the history.
      - uses: actions/setup-go@v5
        with:
          go-version-file: participants/go/go.mod
          cache: false
      # .ci/run takes a faster Python, grpcurl, Helm and Compose from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # The first stage uses Debian's own Python if that can create environments.
      - run: apt-get -qq update && apt-get -qq install --no-install-recommends python3-venv
      - run: .ci/run
