"""The participant server and its registration."""
