"""The tests of the manual that are exhaustive, for today's pages and for those of the previous release."""

REPEATS = (
    "declared_sagas.py::test_holiday_commits_",
    "deployment.py::test_node_may_listen_beyond_loopback[deployment.md]",
    "kafka.py::test_matrix_finds_",
    "late_duplicates.py::test_duplicate_",
    "other_languages.py::test_frozen_node_",
    "saga_functions.py::test_a_saga_that_ran_a_breaking_edit_",
    "schedules.py::test_a_payment_that_is_given_up_",
    "schedules.py::test_an_outdated_bill_",
    "testing.py::test_each_cure_alone_",
    "testing.py::test_the_world_notices_",
    "wallet.py::test_fault_matrices_find_",
    "wallet.py::test_fault_matrix_finds_",
)
"""Another test runs the same page in the slow tier. Most of these run an edit of its program."""
