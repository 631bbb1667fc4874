"""How the coordinator finds, selects and reaches a participant."""
