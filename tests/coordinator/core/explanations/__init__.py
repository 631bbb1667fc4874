"""The records that explain a saga's outcome."""
