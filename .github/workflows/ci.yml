name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:  # The release workflow runs these jobs on each tag.
permissions:
  contents: read
jobs:
  part:
    strategy:
      fail-fast: false
      matrix:
        number: [1, 2, 3, 4, 5, 6, 7, 8]
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # .ci/run installs Debian packages. Ubuntu ships Chromium only as a snap.
    container:
      image: python:3.15-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The compatibility tests run the previous release from the history.
      # .ci/run takes the programs that Debian lacks from conda-forge.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run --part ${{ matrix.number }}/8

  # A branch rule can require this one job. It must run after a failure too, because a skipped job counts as passed.
  ci:
    needs: part
    if: always()
    runs-on: ubuntu-latest
    timeout-minutes: 5
    steps:
      - run: test "${{ needs.part.result }}" = success
