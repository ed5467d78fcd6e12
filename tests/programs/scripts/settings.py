"""Carry an output path that only the caller uses."""

import argparse
import json
from pathlib import Path

import forge_hub

hub = forge_hub.Client()

args = argparse.Namespace(scale=2, out=Path("results/scaled.json"))
args.out.write_text(json.dumps(hub.map(lambda x: x * args.scale, [1, 2])))
assert args.out.read_text() == "[2, 4]"
