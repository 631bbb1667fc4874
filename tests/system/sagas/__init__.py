"""Whole sagas on a real coordinator, with one folder per subject."""
