"""Runs the guide to batch inference twice, on one agent with two workers, and counts its downloads and loads.

It needs a package index and Hugging Face. `.ci/full manual` runs it.
"""

import os
import re
import shlex
import sys
from pathlib import Path

import numpy as np
from cluster import ROOT, Cluster

guide = (ROOT / "hub/docs/guides/inference.md").read_text()
# Tasks inherit no variables, and this machine may need some to reach Hugging Face.
settings = [f"{name}={value}" for name, value in os.environ.items() if re.match("HF_|SSL_|.*_(PROXY|CA_BUNDLE)", name)]
launcher = shlex.quote(" ".join(["env", *settings, "HF_HUB_VERBOSITY=debug"]))

with Cluster() as cluster:
    cluster.start_team()
    cluster.add_agent(options=f"--allow-network --launcher {launcher}")
    (folder := cluster.folder / "project").mkdir()
    os.chdir(folder)
    Path("embed.py").write_text(re.findall(r'(?s)title="embed.py"\n(.*?)```', guide)[0])
    counts = []
    for _ in range(2):
        printed = cluster.sh(f"HF_HUB_VERBOSITY=debug {sys.executable} embed.py 2>&1")
        counts.append((printed.count("Downloading 'onnx/"), printed.count("loading the model")))
    print("downloads and loads of each run:", counts)
    assert counts == [(1, 2), (0, 2)], printed
    vectors = np.load("part3.npy")
    assert vectors.shape == (256, 384) and np.allclose(np.linalg.norm(vectors, axis=1), 1, atol=1e-4)
