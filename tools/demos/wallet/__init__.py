"""`make wallet-demo`, which drives the wallet from outside. It is no part of the application."""
