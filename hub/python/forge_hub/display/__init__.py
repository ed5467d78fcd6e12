"""Progress bars for terminals, and HTML for notebooks."""
