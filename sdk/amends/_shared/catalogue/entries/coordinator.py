"""Clients and the coordinator."""
