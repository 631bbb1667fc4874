"""The saga builder, requests and payloads."""
