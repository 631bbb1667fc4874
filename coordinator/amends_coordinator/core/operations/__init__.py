"""Decides what operators do to a saga: commands, reruns, and its resumption after a restore."""
