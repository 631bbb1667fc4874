"""The coordinator's loggers inside an application."""

import logging

from amends_coordinator.logger import get_logger, standard_logging


def test_fields_and_errors_reach_the_standard_logger(caplog):
    log = get_logger("test")
    error = ValueError("planted")

    with standard_logging(), caplog.at_level(logging.INFO, "amends.coordinator"):
        assert not log.is_enabled_for(logging.DEBUG)
        log.debug("hidden")
        log.info("100% done", text="two\nlines", level=3)
        log.critical("given", exc_info=error)
        try:
            raise error
        except ValueError:
            log.exception("caught")

    assert [(each.levelname, each.getMessage(), each.exc_info and each.exc_info[1]) for each in caplog.records] == [
        ("INFO", "100% done text='two\\nlines' level=3", None),
        ("CRITICAL", "given", error),
        ("ERROR", "caught", error),
    ]
