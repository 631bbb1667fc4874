"""The rules of Python payloads that the SDK and the coordinator must apply alike."""
