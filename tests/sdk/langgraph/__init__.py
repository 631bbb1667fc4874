"""`amends.langgraph` with real LangGraph and a SQLite checkpointer."""
