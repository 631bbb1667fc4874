"""A faulty network and a scripted participant for tests that control the order of events."""
