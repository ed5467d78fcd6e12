"""Gives each call the user's code and variables as they were when it was submitted. Start at `_tracker`."""
