"""Deploys everyday edits while sagas run. See docs/internals/fault-testing.md.

Each edit is deployed in three ways:

* `restart`: the old release stops, and the new one starts.
* `rolling`: both releases serve and start sagas, and then the old one stops.
* `revert`: the new release starts sagas, and then the old one replaces it.

Two embedded workers share PostgreSQL, and the other cases use SQLite. If the new worker refuses to join because a
service was renamed, the case continues as a restart.

During the change, sagas wait for a signal, or hang in an action, the pivot or a compensation. `amends check --against`
runs before the incoming release starts. That release then repeats every start, sends the missing signals and reads the
outputs.

A rolling deployment of a saga function also moves sagas from their wait to their pivot after the check. The old release
first does that alone, and then beside the new one.
"""
