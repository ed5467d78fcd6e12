"""Reaching the hub: credentials, requests that outlast outages, timeouts, and the `forge` program."""
