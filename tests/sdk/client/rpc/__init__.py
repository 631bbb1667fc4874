"""How the client's requests reach the coordinator."""
