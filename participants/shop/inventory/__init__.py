"""The inventory service: stock and reservations."""
