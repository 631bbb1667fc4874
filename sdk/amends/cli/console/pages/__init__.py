"""The console's request handlers. Each takes a `Visit` and returns a response."""
