"""The built-in kinds, their labelled inputs and their results."""
