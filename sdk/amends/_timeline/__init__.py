"""Arranges a saga's attempts on a timeline."""
