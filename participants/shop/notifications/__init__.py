"""Notifications: messages to customers."""
