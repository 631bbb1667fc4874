"""Follows the tasks of a running graph, and finds the work that they drop or repeat. `records` states the rule."""
