"""`make stack-demo` and its audit."""
