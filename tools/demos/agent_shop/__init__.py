"""`make agent-demo` and `make langgraph-demo`."""
