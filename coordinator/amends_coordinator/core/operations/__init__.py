"""Decides what operators do to a saga: commands, retries, reruns, and its resumption after a restore."""
