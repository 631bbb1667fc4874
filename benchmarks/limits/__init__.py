"""The cases of `make bench-limits`. Every module here may list some in `CASES`."""
