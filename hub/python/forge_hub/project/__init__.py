"""What a worker needs of the user's project: its modules, files and packages."""
