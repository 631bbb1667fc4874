"""Random sagas with their participants, clients and oracle. `make generated` and `make chaos` share them."""
