"""The barrier's rules and life cycle. `amends.barrier` and `amends.django` adapt them to a database library."""
