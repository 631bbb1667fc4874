"""Server reflection, including the types of participants and definitions."""
