"""An application whose long `def` step writes files, for tests with real processes."""
