"""The session state that the code above a sequence gives to each saga."""
