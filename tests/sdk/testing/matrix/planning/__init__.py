"""How a matrix finds and selects its cases."""
