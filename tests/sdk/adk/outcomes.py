"""The outcomes that `Chat.send` returns, and checks of a rollback's effects."""

from tests.sdk.adk.chat import effects

COMMITTED = ("committed", "")
UNPROVEN = ("unproven", "")


def is_rolled_back(outcome):
    undone = sorted(each.removeprefix("undo ") for each in effects if each.startswith("undo "))
    is_clean = undone == sorted(each for each in effects if not each.startswith("undo "))
    return outcome[0] == "compensated" and is_clean and "yield an agent_state" in outcome[1]


def is_refused(outcome):
    undone = sorted(each.removeprefix("undo ") for each in effects if each.startswith("undo "))
    is_clean = undone == sorted(each for each in effects if not each.startswith("undo "))
    return outcome[0] == "compensated" and is_clean and 'resume="rerun"' in outcome[1] and "agent_state" in outcome[1]


def is_undone(status):
    undone = [each.removeprefix("undo ") for each in effects if each.startswith("undo ")]
    return status == "compensated" and "tea" in undone and 2 * len(undone) == len(effects)
