"""SQLite support."""
