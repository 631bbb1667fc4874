"""`python -m amends.testing`: runs fault matrices, see `amends.testing.runner`."""

from __future__ import annotations

import sys

from amends.testing.runner import main, prepare_process

if __name__ == "__main__":
    prepare_process()
    sys.exit(main())
