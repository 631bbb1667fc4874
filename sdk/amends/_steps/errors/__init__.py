"""Decides what a handler's exception means, and describes it without leaking secrets."""
