"""Nested requests, rejections in responses, metadata and transactional starts."""
