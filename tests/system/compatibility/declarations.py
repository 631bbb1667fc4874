"""The arguments that today's `Service` needs, as far as the release that runs a program has them."""

import inspect

from amends import Service

WITHOUT_BARRIER = {"barrier": False} if "barrier" in inspect.signature(Service).parameters else {}
"""Releases before 0.3.0 lack that argument."""
