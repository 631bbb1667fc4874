"""Retry budgets and backoff, and which calls count as retried."""
