"""The test suites. They share code only through `tests.support`."""
