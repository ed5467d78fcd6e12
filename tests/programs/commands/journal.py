"""Log to an existing file."""

import logging

logging.basicConfig(filename="results/history.txt", level=logging.INFO)
logging.getLogger("fit").info("converged")
