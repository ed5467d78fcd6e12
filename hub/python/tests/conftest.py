"""Loads `tests/harness/pytest_fixtures.py`, which the tests of the package and of the system share."""

pytest_plugins = ["pytest_fixtures"]
