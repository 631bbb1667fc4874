"""Programs and data of the first release keep working."""
