"""The stages and tools that call a saga's steps, and their approvals."""
