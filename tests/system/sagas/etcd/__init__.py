"""Sagas against a real etcd, an API that was not designed for amends."""
