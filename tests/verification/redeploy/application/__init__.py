"""The first release of the application. Its modules are copied, edited and imported as top-level ones."""
