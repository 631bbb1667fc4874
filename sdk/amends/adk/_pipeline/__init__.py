"""Runs a sequence's agents, and checks what a deploy or an earlier run has left for them."""
