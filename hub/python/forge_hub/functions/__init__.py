"""Calls of Python functions: how they are pickled, sent and loaded, and how their values come back."""
