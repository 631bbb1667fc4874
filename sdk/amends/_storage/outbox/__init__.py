"""The outbox's rows and relay. `amends.outbox` and `amends.django` adapt them to a database library."""
