"""Repeats the calls of a job: on the hub with corrected code, or in this process under a debugger."""
