"""Ticket offices in different styles. Each module has a correct service, its bugs, its world and its matrices."""
