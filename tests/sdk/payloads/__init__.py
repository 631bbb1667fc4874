"""Dataclasses and Pydantic models as payloads."""
