"""Finds the modules that an application has generated for plain values, such as `Int_pb2`.

protoc writes them to `amends/types` in its output folder, where the installed `amends` package would hide them.
"""

import sys
from pathlib import Path

__path__ = [str(Path(folder, "amends", "types").absolute()) for folder in sys.path]
