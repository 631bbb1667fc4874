"""Checks that a program which declares what amends must know is never inspected or patched."""

import os
from pathlib import Path


class NoInference:
    """Makes a terminal's Python processes, and their children, load the `sitecustomize` module of this folder.

    Patches are always reported. Inference is reported, and fails, only after `disable`.
    """

    def __init__(self, terminal):
        self._terminal = terminal
        self._report = terminal.folder / "no_inference.txt"
        self._report.touch()
        paths = filter(None, (str(Path(__file__).parent), terminal.environment.get("PYTHONPATH")))
        terminal.environment |= {"PYTHONPATH": os.pathsep.join(paths), "NO_INFERENCE_REPORT": str(self._report)}

    def disable(self):
        self._terminal.environment["NO_INFERENCE"] = "1"

    def clear(self):
        self._report.write_text("")

    def _lines(self):
        return self._report.read_text("utf-8").splitlines()

    def problems(self):
        """Return each call of `amends._inference`, and each patch of the standard library."""
        return sorted({line for line in self._lines() if not line.startswith("checked ")})

    def check(self, *programs):
        """Assert that no process had a problem, and that each of these parts of a command line ran to its exit."""
        problems = self.problems()
        assert not problems, "\n".join(problems)
        checked = [line for line in self._lines() if line.startswith("checked ")]
        for program in programs:
            assert any(f"{program} " in f"{line} " for line in checked), f"{program} is not among {checked}"
