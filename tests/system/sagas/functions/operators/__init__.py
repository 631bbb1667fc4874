"""What operators see of saga functions, and their commands."""
