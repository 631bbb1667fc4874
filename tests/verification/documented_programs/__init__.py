"""Runs the documented programs of the previous release on today's SDK and coordinator: `make documented-programs`.

The pages, the examples and their tests come from that release's commit, so an edit of today's manual cannot weaken the
check. Two patches apply to that copy:

* `harness.patch` frees the release's tests from private modules, and from the wording of warnings and of the CLI.
  It is written once for each release.
* `upgrade.patch` applies the changelog's upgrade steps to the examples. `upgrade_steps` says what it may change.

If your change breaks a program and users gain nothing from that, change your code. Otherwise, show that an upgrade step
repairs the program:

1. Write the step in the first section of `CHANGELOG.md`.
2. Take the step in `build/documented-programs`, where the last run has left its copy of the release.
3. Run `git diff` in that folder, and add the new hunks to `upgrade.patch`.
4. End each hunk's header with three or more words of its step, as in `@@ -7,3 +7,3 @@ Declare the guarantee`.

The check follows `PREVIOUS_RELEASE`. After you have changed that constant:

1. Delete the hunks of `upgrade.patch`, because the new release's examples have taken those steps.
2. Update `harness.patch` until it applies to the new release. It must remove each import of a private module, and each
   comparison with the wording of a warning or of the CLI.
3. In `selection.py`, list the new tests that run no documented program. List those that only repeat a page in
   `tests/support/docs/repeats.py`.
4. Check that each new page has a test without the marker `exhaustive`, and run the whole check.

`ARGS=--sample` covers only the pages whose code or tests have changed since that release. Any other argument goes to
pytest, such as the path of one of that release's modules. With `TEST_MYSQL=mariadbd`, the programs of `test_mysql.py`
and `test_stack_demo.py` run on MariaDB. Name both modules, because other pages need PostgreSQL.

The check does not run the commands of the guides to alerts, backups, inspecting, tracing, troubleshooting and upgrades.
It also leaves out the Go participant, the security guide's participant and the protocol references, and only checks the
sagas of `participants/shop`.
"""
