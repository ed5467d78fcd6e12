"""Job handles and options, task tables, logs, and jobs that run programs."""
