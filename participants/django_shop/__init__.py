"""A Django shop with an embedded coordinator. `make stack-demo` runs it."""
