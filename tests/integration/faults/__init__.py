"""Fault matrix tests on the shop and bank sagas, including planted bugs."""
