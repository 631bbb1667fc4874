"""Renders the files in deploy/ and runs their commands as local processes."""
