"""The order, failures and targets of compensations."""
