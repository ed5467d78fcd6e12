"""Images, conda packages and a registry, for the jobs of tests."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path

from cluster import Cluster, free_ports, wait_until


def push(cluster: Cluster, archive: str) -> str:
    """Start Docker's registry, push an image to it, and return the image's name."""
    (port,) = free_ports(1)
    storage = {"filesystem": {"rootdirectory": str(cluster.folder / "registry")}}
    settings = {"version": 0.1, "storage": storage, "http": {"addr": f"127.0.0.1:{port}"}}
    (cluster.folder / "registry.yml").write_text(json.dumps(settings))
    cluster.spawn("registry", ["docker-registry", "serve", "registry.yml"])
    wait_until(lambda: f"listening on 127.0.0.1:{port}" in cluster.log("registry"))
    name = f"127.0.0.1:{port}/lab/tools:1"
    cluster.sh(f"skopeo --insecure-policy copy --dest-tls-verify=false docker-archive:{archive} docker://{name}")
    return name


def agent_software(cluster: Cluster) -> list[str]:
    """Return the software that the cluster's only agent declares."""
    (agent,) = cluster.get("/v1/agents")["data"]
    return agent["software"]


def tar(members: Mapping[str, bytes | str], mode: str = "w") -> bytes:
    """Return an archive of executable files. A string is the target of a symbolic link."""
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode=mode) as archive:
        for name, contents in members.items():
            (entry := tarfile.TarInfo(name)).mode = 0o755
            if isinstance(contents, str):
                entry.type, entry.linkname, contents = tarfile.SYMTYPE, contents, b""
            entry.size = len(contents)
            archive.addfile(entry, io.BytesIO(contents))
    return buffer.getvalue()


def programs(names: str) -> dict[str, bytes]:
    """Return a layer with some of this machine's programs, and their libraries."""
    found = {f"bin/{name}": shutil.which(name) for name in names.split()}
    libraries = re.findall(r"(/\S+) \(0x", subprocess.check_output(["ldd", *found.values()], text=True))
    # The C library loads this one when a thread exits.
    libraries += [path.replace("libc.so.6", "libgcc_s.so.1") for path in libraries]
    return {name: Path(path).read_bytes() for name, path in (found | {path[1:]: path for path in libraries}).items()}


def image(path: str, *layers: Mapping[str, bytes | str], architecture: str = "", entrypoint: str = "false") -> str:
    """Write an image in the format of `docker save`, with Bash and a few tools below `layers`."""
    base = programs("bash cat cp ln ls mkdir readlink rm stat true") | {"bin/sh": "bash"}
    archives = {f"{number}.tar": tar(layer) for number, layer in enumerate([base, *layers])}
    config = {
        "architecture": architecture or {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Env": ["PATH=/opt/bin:/bin", "GREETING=hello"], "Entrypoint": entrypoint.split()},
        "rootfs": {
            "type": "layers",
            "diff_ids": [f"sha256:{hashlib.sha256(a).hexdigest()}" for a in archives.values()],
        },
    }
    documents = {"config.json": config, "manifest.json": [{"Config": "config.json", "Layers": list(archives)}]}
    Path(path).write_bytes(tar(archives | {name: json.dumps(value).encode() for name, value in documents.items()}))
    return path


def package(name: str, files: Mapping[str, bytes]) -> str:
    """Write a conda package in the current folder, and return the name of an explicit list that has only that."""
    index = {"name": name, "version": "1", "build": "0", "build_number": 0, "subdir": "noarch"}
    metadata = {"info/index.json": json.dumps(index).encode(), "info/files": "\n".join(files).encode()}
    (path := Path(f"channel/noarch/{name}-1-0.tar.bz2").absolute()).parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(tar(metadata | files, "w:bz2"))
    Path(f"{name}.txt").write_text(f"@EXPLICIT\n{path.as_uri()}\n")
    return f"{name}.txt"
