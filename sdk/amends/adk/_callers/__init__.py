"""Infers which saga the code above a sequence means, and shows that code the saga's results."""
