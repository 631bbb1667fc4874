"""Looks for patches of Python's threads, pools and event loops, and may disable `amends._inference` in this process.

Python imports this module at start-up. It reports to a file, because the SDK may catch the exception and retry.
"""

import asyncio
import atexit
import concurrent.futures.thread
import inspect
import multiprocessing.pool
import os
import sys
import threading
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path

REPORT = Path(os.environ["NO_INFERENCE_REPORT"])
PACKAGES = tuple(f"{each.__name__}." for each in (asyncio, concurrent.futures, multiprocessing.pool, threading))
MODULES = [module for name, module in sys.modules.items() if f"{name}.".startswith(PACKAGES)]


def report(line):
    with REPORT.open("a", encoding="utf-8") as file:
        file.write(f"{line}\n")


def refusal(name):
    def refuse(*_args, **_kwargs):
        report(f"called {name}")
        raise AssertionError(f"{name} is disabled")

    return refuse


def disable(owner, module):
    """Replace the functions that a module defines, and the methods and properties of its classes."""
    for name, value in list(vars(owner).items()):
        function = value.fget if isinstance(value, property) else getattr(value, "func", value)
        if getattr(function, "__module__", None) != module.__name__:
            continue
        if inspect.isclass(value):
            disable(value, module)
        elif inspect.isroutine(function):
            refuse = refusal(f"{module.__name__}.{function.__qualname__}")
            setattr(owner, name, refuse if function is value else property(refuse))


class DisablingLoader(SourceFileLoader):
    """Disables a module before another one can import its functions."""

    def exec_module(self, module):
        super().exec_module(module)
        disable(module, module)


class InferenceFinder:
    @staticmethod
    def find_spec(name, path, _target=None):
        spec = PathFinder.find_spec(name, path) if f"{name}.".startswith("amends._inference.") else None
        if spec is not None:
            spec.loader = DisablingLoader(name, spec.origin)
        return spec


def members():
    """Return the functions and classes of the watched modules, and the methods of those classes, by name."""
    found = {}
    for module in MODULES:
        for name, value in list(vars(module).items()):
            if callable(value):
                found[f"{module.__name__}.{name}"] = value
            if inspect.isclass(value) and value.__module__.removeprefix("_") in {module.__name__, "asyncio"}:
                attributes = (each for base in value.__mro__[::-1] for each in list(vars(base).items()))
                for attribute, member in attributes:
                    if callable(member) or hasattr(member, "__get__"):
                        found[f"{module.__name__}.{name}.{attribute}"] = member
    return found


def report_patches():
    now = members()
    for name, original in ORIGINALS.items():
        if now.get(name) is not original:
            report(f"patched {name}")


def on_audit_event(event, _arguments):
    """A process that gets SIGKILL runs no exit handler, so look before it kills itself and when it calls an API."""
    if event in {"os.kill", "socket.connect"}:
        report_patches()


@atexit.register
def on_exit():
    report_patches()
    report(f"checked {' '.join(' '.join(sys.orig_argv).split())}")


concurrent.futures.ThreadPoolExecutor  # noqa: B018 - the package adds this name on first use
ORIGINALS = members()
del ORIGINALS["threading.excepthook"]  # a documented hook, which pytest sets
if os.environ.get("NO_INFERENCE"):
    sys.meta_path.insert(0, InferenceFinder)
sys.addaudithook(on_audit_event)
