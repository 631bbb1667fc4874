"""Guesses what users' code does, from its bytecode, its source, its frames and patched threads.

This package exists for released programs, which rely on these guesses. It must not grow: a harmless refactoring can
change a guess, and with it a saga's outcome. Where amends must know something new, ask the user to declare it.

* `code_analysis` classifies defaults and validators, so that the coordinator can complete and read a JSON payload
  without running Python. It also finds the handlers that use a barrier.
* `source_outline` gives a validator the same digest on every Python version, so that a value is validated only once.
* `validator_errors` keeps a validator's message if it cannot quote a sensitive field.
* `missing_responses` finds a compensation that skips its undo for lack of a response, so that no rollback is false.
* `database_writes` sees ORM writes beside a refused HTTP request, unless `ignore_database_writes` is declared.
* `started_work` follows a step's threads and tasks, so that their writes count too.

tests/static/test_inference.py keeps these techniques out of other source.
"""
