"""Deploys everyday edits while sagas run. See docs/internals/fault-testing.md."""
