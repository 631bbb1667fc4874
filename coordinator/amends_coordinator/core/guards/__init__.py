"""The safety rules, one predicate each, in one module for each subject.

tests/verification/model/test_guards.py replaces each predicate in turn and requires the model checker to find a
violation. Call them through this package, as in `guards.is_proof(...)`, so that the replacement takes effect. One guard
calls another in that way too.

A code such as S3 names the promise in docs/internals/invariants.md that a rule keeps. A *tried* step is one whose
failure a saga function handles, as with `try_call`. `core.settle` explains *unsettled* and *refusal*.
"""

# ruff: noqa: F403 - with a list of names here, a new guard would need a second edit

from amends_coordinator.core.guards.barriers import *
from amends_coordinator.core.guards.children import *
from amends_coordinator.core.guards.compensations import *
from amends_coordinator.core.guards.functions import *
from amends_coordinator.core.guards.long_steps import *
from amends_coordinator.core.guards.operators import *
from amends_coordinator.core.guards.outcomes import *
from amends_coordinator.core.guards.retries import *
from amends_coordinator.core.guards.rewinds import *
from amends_coordinator.core.guards.rollbacks import *
from amends_coordinator.core.guards.sessions import *
from amends_coordinator.core.guards.starts import *
