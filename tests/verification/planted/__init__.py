"""Measures the fault matrix on correct services, and on copies of them with one planted bug each."""
