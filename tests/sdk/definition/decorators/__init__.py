"""The decorators that declare steps in Python."""
