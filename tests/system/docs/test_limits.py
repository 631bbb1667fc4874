"""The limits in the manual, which are those of a coordinator, also hold in a rehearsal."""

from amends_coordinator.engine.settings import EngineSettings
from amends_coordinator.settings import Settings


def test_rehearsals_have_the_limits_of_a_coordinator():
    defaults = Settings.model_construct()
    assert EngineSettings().saga_limit_bytes == defaults.effective_saga_limit_bytes
    assert EngineSettings().payload_limit_bytes == defaults.payload_limit_bytes
