"""The faults that a case can inject, and the records of the places where they can fire."""
