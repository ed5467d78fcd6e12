"""The parts of `scaling.py`: the hubs that it compares, what they hold, and the operations that it times."""
