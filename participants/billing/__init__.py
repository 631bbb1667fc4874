"""Subscription billing to copy: saga functions, a calendar and a daily schedule. Start with its README."""
