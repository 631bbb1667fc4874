"""Stages, tools and their approvals."""
