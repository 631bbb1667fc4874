"""Reads and writes a LangGraph thread through the graph's checkpointer."""

from amends.errors import AmendsError


# Pickles and traces contain the name of this class's module, so the class must stay here.
class GraphRunError(AmendsError):
    """`run_graph` or a node did something that could make the saga's outcome false. The message says what to change."""
