"""Runs the documented programs of the previous release on today's SDK and coordinator: `make documented-programs`.

The pages, the examples and their tests come from that release's commit, so an edit of today's manual cannot weaken the
check. Two patches apply to that copy:

* `harness.patch` frees the release's tests from private modules, and from the wording of warnings and of the CLI.
  It is written once for each release.
* `upgrade.patch` applies the changelog's upgrade steps to the examples. `upgrade_steps` says what it may change.
"""
