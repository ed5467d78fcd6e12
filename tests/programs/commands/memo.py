"""Cache in a hidden folder."""

import os
import pickle
from pathlib import Path

os.makedirs(".cache", exist_ok=True)
Path(".cache/fit.pkl").write_bytes(pickle.dumps([2.0, 2.0], protocol=4))
