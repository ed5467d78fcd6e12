"""Images and conda environments, against Docker's registry, skopeo and micromamba."""

import json
import os
import sys
import tempfile
import zipfile
from pathlib import Path

import pytest
from cluster import Cluster, wait_until
from software import agent_software, image, package, push

import forge_hub


@pytest.mark.needs("oci", "docker-registry", "skopeo")
def test_image_is_the_same_from_any_source_and_is_prepared_once(lab):
    tool = b"#!/bin/sh\necho $GREETING $(ls /opt/bin) $(type -p env)"
    name = push(lab, image("a.tar", {"opt/bin/old": b""}, {"opt/bin/tool": tool, "opt/bin/.wh.old": b""}))
    lab.sh("skopeo --insecure-policy copy --dest-compress-format zstd docker-archive:a.tar oci-archive:b.tar")
    lab.sh("gzip -1 a.tar")
    for source in ("a.tar.gz", "b.tar", name):
        assert lab.sh(f"forge run --image {source} -- tool") == "hello tool\n"
    builds = lab.log("a1").count("unpacking")
    warning, *rest = lab.sh(f"forge run --image {name} -- tool 2>&1").splitlines()
    assert '`Entrypoint` ["false"] has no effect' in warning
    assert rest == ["hello tool"], "nothing is copied"
    assert lab.log("a1").count("unpacking") == builds
    digest = json.loads(lab.sh(f"skopeo inspect --tls-verify=false docker://{name}"))["Digest"]
    assert f"{name}@{digest}" in lab.sh("forge job show last")
    assert "Read-only" in lab.sh(f"forge run --image {name} -- mkdir /opt/new", 1)
    other = "arm64" if "oci-amd64" in agent_software(lab) else "amd64"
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
    with Cluster(tmp_path) as own:
        own.start_team()
        own.add_agent()

        def builds_after_running():
            assert own.sh(line) == "hello\nhello\n"
            return own.log("a1").count("environment is ready")

        def restart():
            own.kill("a1")
            own.resume("a1")

        assert builds_after_running() == 2
        restart()
        assert builds_after_running() == 2
        restart()
        own.sh(f"find {tmp_path}/a1/environments -name greet -delete")
        assert builds_after_running() == 4


def wheel(name, version, requires="", platform="any"):
    """Write a wheel with one module and one program, which prints its version."""
    metadata = f"{name}-{version}.dist-info"
    dependency = f"Requires-Dist: {requires}\n" if requires else ""
    Path("env/wheels").mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(f"env/wheels/{name}-{version}-py3-none-{platform}.whl", "w") as archive:
        archive.writestr(f"{name}.py", f"def main(): print('{version}')")
        archive.writestr(
            f"{metadata}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{dependency}"
        )
        archive.writestr(f"{metadata}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{metadata}/entry_points.txt", f"[console_scripts]\n{name} = {name}:main\n")
        archive.writestr(f"{metadata}/RECORD", "")


@pytest.mark.needs("oci", "conda")
def test_build_has_a_lower_priority_than_a_task(lab):
    probe = "nice; cat /proc/self/oom_score_adj"
    lock = package("probe", {"bin/.probe-post-link.sh": f"({probe}) > $PREFIX/priority".encode()})
    printed = lab.sh(f"forge run --conda {lock} -- sh -c 'cat $CONDA_PREFIX/priority; {probe}'")
    build_niceness, build_score, task_niceness, task_score = map(int, printed.split())
    assert build_niceness == min(19, os.nice(0) + 16)
    assert task_niceness == min(19, os.nice(0) + 10)
    assert build_score == 1000
    assert task_score < 1000 or Path("/proc/self/oom_score_adj").read_text() == "1000\n"


@pytest.mark.needs("conda")
def test_build_is_shown_and_blocks_no_other_job(lab):
    slow = package("slow", {"bin/.slow-post-link.sh": b"until [ -e $PREFIX/go ]; do sleep 0.1; done", "gate": b""})
    job = lab.sh(f"forge run --detach -o id --conda {slow} --each n=1,2,3 -- true").strip()
    wait_until(lambda: "building_software" in lab.sh(f"forge job show {job} -o json"))
    assert "building" in lab.sh(f"forge job result {job} --partial")
    other = package("other", {"bin/greet": b"#!/bin/sh\necho hello"})
    assert lab.sh(f"forge run --cpus 2 --conda {other} -- greet") == "hello\n"

    def gates():
        folders = [lab.folder / "a1/environments", Path(tempfile.gettempdir())]
        return [gate for folder in folders for gate in folder.glob("software-*/env/gate")]

    wait_until(gates)
    for gate in gates():
        gate.with_name("go").touch()
    lab.sh(f"forge job wait {job}")
    with forge_hub.Client() as hub:
        assert [len(task.attempts()) for task in hub.job(job).tasks()] == [1, 1, 1]


@pytest.mark.needs("conda")
@pytest.mark.timeout(300)
def test_function_runs_in_a_conda_environment_with_pip_packages(lab):
    def probe():
        import subprocess

        import six

        model = subprocess.check_output("model", text=True)
        return six.__version__, model, os.environ["MODE"], sys.prefix == os.environ["CONDA_PREFIX"]

    wheel("model", "1", requires="six")
    wheel("model", "2", platform=f"manylinux_2_31_{os.uname().machine}")  # Too new for the assumed glibc.
    wheel("six", "9")  # The conda package already satisfies `model`.
    Path("env/more.txt").write_text("--no-index\n--find-links wheels\nmodel\n")
    Path("env/e.yml").write_text("prefix: env\nvariables: {MODE: fast}\ndependencies: [six=1.16.0, pip: [-r more.txt]]")
    with forge_hub.Client() as hub:
        with pytest.warns(forge_hub.ForgeWarning, match="`prefix` has no effect"):
            assert hub.options(conda="env/e.yml").submit(probe).result() == ("1.16.0", "1\n", "fast", True)
        with pytest.raises(forge_hub.ForgeError, match="has no `python3"):
            hub.options(conda=package("empty", {"a": b""})).submit(probe).result()
