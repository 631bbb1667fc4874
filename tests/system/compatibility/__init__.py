"""Programs and data of every release keep working."""
