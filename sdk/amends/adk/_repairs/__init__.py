"""Corrects ADK's resumes and routing, and finds the failures that ADK hides."""
