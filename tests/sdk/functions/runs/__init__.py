"""How a run replays its history, follows its tasks and sends its requests."""
