"""Images and conda environments, against Docker's registry, skopeo and micromamba."""

import json
import os
import sys
import tempfile
from pathlib import Path

import pytest
from lab import Lab, image, package

import forge_hub


@pytest.mark.needs("oci", "docker-registry", "skopeo")
def test_image_is_the_same_from_any_source_and_is_prepared_once(lab):
    tool = b"#!/bin/sh\necho $GREETING $(ls /opt/bin) $(type -p env)"
    name = lab.push(image("a.tar", {"opt/bin/old": b""}, {"opt/bin/tool": tool, "opt/bin/.wh.old": b""}))
    lab.sh("skopeo --insecure-policy copy --dest-compress-format zstd docker-archive:a.tar oci-archive:b.tar")
    lab.sh("gzip -1 a.tar")
    for source in ("a.tar.gz", "b.tar", name):
        assert lab.sh(f"forge run --image {source} -- tool") == "hello tool\n"
    builds = lab.log.read_text().count("unpacking")
    assert lab.sh(f"forge run --image {name} -- tool 2>&1") == "hello tool\n", "nothing is copied"
    assert lab.log.read_text().count("unpacking") == builds
    digest = json.loads(lab.sh(f"skopeo inspect --tls-verify=false docker://{name}"))["Digest"]
    assert f"{name}@{digest}" in lab.sh("forge job show last")
    assert "Read-only" in lab.sh(f"forge run --image {name} -- mkdir /opt/new", 1)
    other = "arm64" if "oci-amd64" in lab.software else "amd64"
    assert f"an {other} agent" in lab.sh(f"forge run --image {image('c.tar', architecture=other)} -- true", 2)


@pytest.mark.needs("oci", "conda")
def test_hostile_image_or_package_touches_nothing_outside(lab):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as outside:
        os.chmod(outside, 0o777)
        Path(outside, "secret").write_text("secret")
        links = dict.fromkeys(["out", "etc", "task", "tmp", "dev", "proc", "sys"], outside)
        image("evil.tar", links, {"out/a": b"", "../" * 12 + f"{outside}/b": b"", "out/.wh.secret": b""})
        assert lab.sh("forge run --image evil.tar -- ls /out/") == "a\nb\n"
        attack = f"echo > {outside}/c; rm -f {outside}/secret; ".encode()
        link, activate = attack + b"echo ran > $PREFIX/trace", attack + b"export A=1"
        evil = package("evil", {"bin/.evil-post-link.sh": link, "etc/conda/activate.d/a.sh": activate})
        task = "cd $CONDA_PREFIX; rm trace; echo $A $(cat trace)"
        assert lab.sh(f"forge run --conda {evil} -- sh -c '{task}'") == "1 ran\n"
        assert os.listdir(outside) == ["secret"]
    Path("steal.txt").write_text("@EXPLICIT\nfile:///noarch/..\\etc\\passwd")
    assert "is not a package" in lab.sh("forge run --conda steal.txt -- true", 2)
    crowded = image("crowded.tar", dict.fromkeys(map(str, range(3000)), b""))
    assert "2048 entries" in lab.sh(f"forge run --image {crowded} -- true", 127)
    broken = package("broken", {"bin/.broken-post-link.sh": b"exit 3"})
    assert "post-link script of broken failed" in lab.sh(f"forge run --conda {broken} -- true", 127)


@pytest.mark.needs("oci", "conda")
@pytest.mark.usefixtures("lab")
def test_software_survives_a_crash_and_is_built_again_after_damage(tmp_path):
    files = {"bin/greet": b"#!/bin/sh\necho hello"}
    line = f"forge run --image {image('g.tar', files)} -- greet; forge run --conda {package('g', files)} -- greet"
    with Lab(tmp_path) as own:

        def builds_after_running():
            assert own.sh(line) == "hello\nhello\n"
            return own.log.read_text().count("environment is ready")

        def restart():
            own.last.kill()
            own.last.wait()
            assert own.start(own.last.args.removeprefix("exec ")).readline()

        assert builds_after_running() == 2
        restart()
        assert builds_after_running() == 2
        restart()
        own.sh(f"find {tmp_path}/agent/environments -name greet -delete")
        assert builds_after_running() == 4


@pytest.mark.needs("conda")
def test_function_runs_in_a_conda_environment(lab):
    def probe():
        import six

        return six.__version__, sys.prefix == os.environ["CONDA_PREFIX"]

    with forge_hub.Client() as hub:
        assert hub.options(conda="six=1.16.0").submit(probe).result() == ("1.16.0", True)
        with pytest.raises(forge_hub.ForgeError, match="has no `python3"):
            hub.options(conda=package("empty", {"a": b""})).submit(probe).result()
