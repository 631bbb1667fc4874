"""Programs that search for bugs, and their tests."""
