#!/usr/bin/env python3
"""Downloads uv, with which an agent installs Python packages, into a folder as `forge-uv`, with its licence.

An agent finds it next to `forge`. This needs only the standard library, since Debian's Python has no pip.
"""

import argparse
import hashlib
import io
import platform
import sys
import urllib.request
import zipfile
from pathlib import Path

VERSION = "0.14.0"
TIMEOUT_SECONDS = 60
#: The folder on PyPI, the platform tag and the SHA-256 of the wheel for each architecture.
WHEELS = {
    "x86_64": (
        "82/2e/71128f4d8235d7d82560f0c9ab305f26880a2122e4402f464dff7aae14f1",
        "manylinux2014_x86_64.manylinux_2_17_x86_64",
        "db600d1278ae358b79cad74f956e1e147a9d234303dbf67c2749bb9f0446bb66",
    ),
    "aarch64": (
        "c3/9c/539451da25a0501c0512317f41678d73a97601e29693ea0737a4b3967c24",
        "manylinux2014_aarch64.manylinux_2_17_aarch64.musllinux_1_1_aarch64",
        "8e0f49f43a6b8dffa1101e53543e751f8ef2b89e2554b820dfd556bc4a4ae3c3",
    ),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--arch", choices=WHEELS, default=platform.machine())
    arguments = parser.parse_args()
    location, tag, checksum = WHEELS[arguments.arch]
    url = f"https://files.pythonhosted.org/packages/{location}/uv-{VERSION}-py3-none-{tag}.whl"
    with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        contents = response.read()
    if hashlib.sha256(contents).hexdigest() != checksum:
        sys.exit(f"checksum mismatch for {url}")
    program = arguments.folder / "forge-uv"
    with zipfile.ZipFile(io.BytesIO(contents)) as wheel:
        program.write_bytes(wheel.read(f"uv-{VERSION}.data/scripts/uv"))
        (arguments.folder / "LICENSE-UV").write_bytes(wheel.read(f"uv-{VERSION}.dist-info/licenses/LICENSE-MIT"))
    program.chmod(0o755)


if __name__ == "__main__":
    main()
