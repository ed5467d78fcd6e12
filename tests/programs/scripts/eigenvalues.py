"""Map a NumPy function."""

import forge_hub
import numpy as np

hub = forge_hub.Client()

assert np.allclose(
    hub.map(np.linalg.eigvalsh, [np.eye(2), 2 * np.eye(2)]), [[1, 1], [2, 2]]
)
