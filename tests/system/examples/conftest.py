"""No example may log a warning that it does not accept."""

from tests.support.docs.warning_check import expected_warnings

__all__ = ["expected_warnings"]
