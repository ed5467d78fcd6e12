"""Repeats the calls of a job with corrected code."""
