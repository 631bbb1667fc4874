"""Says which of the previous release's tests run no documented program, and which the sample leaves out."""

from tests.support.docs.repeats import REPEATS

TESTS = "tests/system/docs"

LEFT_OUT_MODULES = ("architecture", "first_mistakes", "help", "limits", "offline", "pages")
"""These modules check prose, the wording of errors, or private code."""

LEFT_OUT_TESTS = (
    # These check a demo's audit.
    "agent_demo.py::test_audit_",
    "child_sagas.py::test_audit_",
    "langgraph_demo.py::test_audit_",
    "stack_demo.py::test_audit_",
    "wallet.py::test_audit_",
    # These compare a page with a file.
    "agent_demo.py::test_guide_quotes_",
    "langgraph_demo.py::test_guide_quotes_",
    "other_languages.py::test_guide_installs_",
    "other_languages.py::test_lock_file_",
    "other_languages.py::test_planted_bugs_",
    "stack_demo.py::test_guide_quotes_",
    "vendor_libraries.py::test_guide_describes_",
    # These check a warning, or the wording of an error.
    "test_suites.py::test_orm_call_on_the_event_loop_",
    "test_suites.py::test_pool_that_outlives_",
    "vendor_libraries.py::test_dead_letter_of_a_pivot_explains_",
    "vendor_libraries.py::test_failure_of_an_unsealed_",
    "vendor_libraries.py::test_guide_gets_no_warning",
    "vendor_libraries.py::test_warning_of_a_longer_saga_",
)


def left_out_options():
    ignored = [f"--ignore={TESTS}/test_{name}.py" for name in LEFT_OUT_MODULES]
    return ignored + _deselect(LEFT_OUT_TESTS)


def sample_options(unchanged_modules):
    """Leave out what today's tests repeat. The README always runs, which shows that the check itself works."""
    ignored = [f"--ignore={module}" for module in unchanged_modules if module.name != "test_examples.py"]
    return ["-m", "not exhaustive", *ignored, *_deselect(REPEATS)]


def _deselect(prefixes):
    return [f"--deselect={TESTS}/test_{prefix}" for prefix in prefixes]
