"""`make billing-demo`, which drives the application from outside. It is no part of the application."""
