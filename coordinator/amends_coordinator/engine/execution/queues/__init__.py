"""The queues in which a node's calls and sagas wait, and the quotas and holds that make them wait."""
