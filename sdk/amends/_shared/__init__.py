"""The rules and helpers that the coordinator imports. Of the other SDK code, it imports only `amends.errors`."""
