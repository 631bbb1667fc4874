"""Completes, checks and builds the messages that the SDK derives from dataclasses and Pydantic models."""
