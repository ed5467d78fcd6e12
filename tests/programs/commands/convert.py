"""Import from the project's package."""

import os
import sys
from pathlib import Path

sys.path.insert(0, os.getcwd())
from climate.units import kelvin

Path("kelvin.txt").write_text(str(kelvin(20)))
