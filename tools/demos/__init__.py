"""The programs behind the demo targets. They start the examples, inject faults and audit the results."""
