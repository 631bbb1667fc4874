"""The entry point of `make planted`. Worker processes cannot import this module, so it holds no code."""

import sys

from tests.verification.planted.program import main

if __name__ == "__main__":
    sys.exit(main())
