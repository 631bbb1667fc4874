"""The participant server and its parts."""
