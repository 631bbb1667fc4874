"""The entry point of `make generated`. Worker processes cannot import this module, so it holds no code."""

import sys

from tests.verification.generated.program import main

if __name__ == "__main__":
    sys.exit(main())
