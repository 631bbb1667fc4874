"""Finds the modules that an application has generated for the replies to questions.

protoc writes them to `amends/replies` in its output folder, where the installed `amends` package would hide them.
"""

import sys
from pathlib import Path

__path__ = [str(Path(folder, "amends", "replies").absolute()) for folder in sys.path]
