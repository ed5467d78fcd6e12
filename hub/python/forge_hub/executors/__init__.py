"""`concurrent.futures` and joblib on top of an open job."""
