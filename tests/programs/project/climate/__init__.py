"""Models of the sites' climate."""
