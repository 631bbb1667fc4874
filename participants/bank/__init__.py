"""An example bank. Each instance is a separate participant with its own accounts."""
