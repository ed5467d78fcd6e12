"""Prints the licences of the crates that are linked into `forge`, for the target that is its argument."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.(rs|py|html)$)", re.IGNORECASE)


def linked_crates() -> list[dict[str, Any]]:
    command = ["cargo", "metadata", "--locked", "--format-version=1", "--filter-platform"]
    metadata = json.loads(subprocess.check_output([*command, sys.argv[1]]))
    dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    pending = [crate["id"] for crate in metadata["packages"] if crate["name"] == "forge-cli"]
    linked = set(pending)
    while pending:
        for dependency in dependencies[pending.pop()]:
            is_normal = any(use["kind"] is None for use in dependency["dep_kinds"])
            if is_normal and dependency["pkg"] not in linked:
                linked.add(dependency["pkg"])
                pending.append(dependency["pkg"])
    return [crate for crate in metadata["packages"] if crate["id"] in linked and crate["source"]]


def licence_texts(crate: dict[str, Any]) -> Iterator[str]:
    """Yield a crate's licences, and those of the C libraries that it bundles."""
    for folder, _, names in sorted(os.walk(Path(crate["manifest_path"]).parent)):
        for name in sorted(filter(LICENCE_FILE.match, names)):
            yield Path(folder, name).read_text(encoding="utf-8", errors="replace").strip()


def main() -> None:
    lines = ["Forge Hub may contain code from these Rust crates, whose sources are on crates.io.", ""]
    users: dict[str, list[str]] = {}
    for crate in sorted(linked_crates(), key=lambda crate: (crate["name"], crate["version"])):
        name = f"{crate['name']} {crate['version']}"
        authors = f" (by {', '.join(crate['authors'])})" if crate["authors"] else ""
        lines.append(f"{name}: {crate['license'] or 'see below'}{authors}")
        for text in dict.fromkeys(licence_texts(crate)):
            users.setdefault(text, []).append(name)
    for text, names in users.items():
        lines += ["", "=" * 80, ", ".join(names), "=" * 80, "", text]
    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())


if __name__ == "__main__":
    main()
