"""Function steps and dataclass payloads."""
