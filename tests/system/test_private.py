"""Nothing private travels by accident: each rule, for every way to send or to save files."""

import importlib
import json
import re
import shlex
import subprocess
import warnings
from pathlib import Path

import pytest
from cluster import Cluster
from software import agent_software

import forge_hub
from forge_hub import ForgeWarning
from forge_hub.files import _blobs, _private
from forge_hub.project import _environment
from forge_hub.transport._transport import Transport

MANUAL = Path(__file__).parents[2] / "hub/docs/reference/private-files.md"
KEY_CASES = json.loads((Path(__file__).parents[1] / "paths/private_keys.json").read_text())
WAYS = ["cli", "python", "snakemake"]
IGNORED = "# a\n*.pem\n!public.pem\n/work/top\nbuild/\nwork/**/deep\nwork/all/**\n!kept\n\\#b \nv[^0-4]?\nc\\*\r\n"


def documented(label):
    rows = [line for line in MANUAL.read_text().splitlines() if line.startswith(f"| {label}")]
    return tuple(re.findall("`(.+?)`", "".join(rows)))


def create(paths):
    for path in map(Path, paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("text")


def run(lab, way, script, inputs=(), outputs=()):
    """Run a shell script as a task, save its outputs here, and return the warnings."""
    if way == "cli":
        flags = [*(f"--input={path}" for path in inputs), *(f"--output={path}" for path in outputs)]
        return lab.sh(shlex.join(["forge", "run", *flags, "--", "sh", "-c", script]) + " 2>&1")
    if way == "snakemake":
        pytest.importorskip("snakemake")
        products = ", ".join("directory('out')" if path == "out" else repr(path) for path in outputs)
        Path("Snakefile").write_text(f"rule:\n  input: {list(inputs)}\n  output: {products}\n  shell: {script!r}")
        return lab.sh("python -m snakemake --executor forge --jobs 1 --forceall --quiet all 2>&1")
    with forge_hub.Client() as hub, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        hub.options(inputs=inputs, outputs=outputs, packages=False).map(subprocess.check_call, [["sh", "-c", script]])
    return "\n".join(str(warning.message) for warning in caught)


def send(lab, way, *inputs):
    """Return the files that a task finds in the folder `work`, and the warnings."""
    said = run(lab, way, "find -L work -type f -readable >found", inputs, ["found"])
    return set(Path("found").read_text().split()), said


def test_manual_lists_exactly_these_names():
    assert documented("Version control") == _private.VERSION_CONTROL
    assert documented("Credential") == _private.CREDENTIALS
    assert documented("Data directories") == sum(_private.DATA_DIRECTORIES, ())
    assert documented("Suspicious extensions") == _private.SECRET_EXTENSIONS
    assert documented("Suspicious words") == _private.SECRET_WORDS


@pytest.mark.parametrize("way", WAYS)
def test_folder_leaves_out_private_files_unless_they_are_named(lab, way):
    ordinary = {"work/keys.csv", "work/.env.example", "work/.gitignore"}
    named = {"work/only/.env", "work/named.pem", "work/.git/HEAD"}
    create(f"work/sub/{name}{'file' * name.endswith('/')}" for name in documented("Credential"))
    create(f"work/sub/{name}/config" for name in documented("Version control"))
    create(f"work/{name}" for name in (".env", "ID_RSA", "a.pem", "module/.git", "hub/node.key", "hub/node.toml"))
    create([*ordinary, *named, ".aws/config", "work/.git/annex/objects/scan"])
    links = {"a": ".env", "b": "../.aws/config", "c": "a.pem", "scan": ".git/annex/objects/scan"}
    for link, target in links.items():
        Path("work", link).symlink_to(target)
    Path(".forgeignore").write_text("*.pem\n*.sh")
    found, said = send(lab, way, "work", *named)
    assert found == {*ordinary, *named, "work/scan"}
    assert "not sending" not in said


def write_case(path, case):
    """Write a case of the table, whose placeholders keep the table short and free of anything like a real key."""
    create([path])
    text = case["contents"].encode().replace(b"{digits}", b"Ab0+/cD9" * 8)
    Path(path).write_bytes(text.replace(b"{63 KiB}", b"\xff\0" * (63 << 9)))


def refusal(lab, way, *inputs):
    """Return the error with which a client refuses to send some inputs."""
    if way == "cli":
        return lab.sh(shlex.join(["forge", "run", *(f"--input={path}" for path in inputs), "--", "true"]), code=2)
    with pytest.raises(forge_hub.InvalidRequestError) as caught:
        send(lab, way, *inputs)
    return str(caught.value)


@pytest.mark.parametrize("way", ["cli", "python"])
def test_private_key_is_recognised_by_its_contents(lab, way):
    for number, case in enumerate(KEY_CASES):
        write_case(f"work/{number}/notes.txt", case)
        if case["is_key"]:
            for given in (f"work/{number}", f"work/{number}/*.txt"):
                assert f"work/{number}/notes.txt" in refusal(lab, way, given), case["name"]
    ordinary = [f"work/{number}" for number, case in enumerate(KEY_CASES) if not case["is_key"]]
    assert send(lab, way, *ordinary)[0] == {f"{folder}/notes.txt" for folder in ordinary}


@pytest.mark.parametrize("way", ["cli", "python"])
def test_private_key_is_sent_only_if_it_is_named(lab, way):
    create(["work/certificate.pem", "linked/data"])
    write_case("work/server.pem", KEY_CASES[0])
    write_case("elsewhere/notes", KEY_CASES[0])
    Path("linked/link").symlink_to("../elsewhere/notes")
    assert "server.pem" in refusal(lab, way, "work/*.pem")
    assert "linked/link" in refusal(lab, way, "linked")
    assert send(lab, way, "work/server.pem")[0] == {"work/server.pem"}
    Path(".forgeignore").write_text("server.pem")
    assert send(lab, way, "work/*.pem")[0] == {"work/certificate.pem"}
    Path(".forgeignore").write_text("!server.pem")
    assert send(lab, way, "work/*.pem")[0] == {"work/certificate.pem", "work/server.pem"}


@pytest.mark.needs("git")
@pytest.mark.parametrize("way", WAYS)
def test_forgeignore_agrees_with_git(lab, way):
    names = ["a.pem", "public.pem", "top", "build/a", "x/build", "deep", "all/a", "all/kept", "#b", "v1a", "v7a", "cc"]
    create(f"{folder}/{name}" for folder in ("work", "work/sub") for name in [*names, "c*", "{cc,x}", "x/a.pem"])
    Path(".forgeignore").write_text(IGNORED + "{cc,x}\n!x/")
    Path("work/sub/.forgeignore").write_text("!a.pem\n/cc")
    expected = lab.sh("git init -q; git ls-files --others --exclude-per-directory=.forgeignore work")
    assert send(lab, way, "work")[0] == set(expected.split())


@pytest.mark.parametrize("pattern", ["a/./s", "s//", "s/.", "s[1", "M[üu]ller*", "[[:digit:]]"])
def test_pattern_that_would_miss_its_files_is_refused(lab, pattern):
    create(["work/a"])
    Path(".forgeignore").write_text(f"# https://example.org\n{pattern}\n")
    message = f"invalid pattern `{pattern}`"
    assert message in lab.sh("forge run --input work -- true", code=2)
    with pytest.raises(forge_hub.InvalidRequestError, match=re.escape(message)):
        send(lab, "python", "work")


@pytest.mark.parametrize("way", ["cli", "python"])
def test_wildcard_names_nothing(lab, way):
    create(["work/a/data", "work/a/id_rsa", "work/a/.env", "work/old/data"])
    Path(".forgeignore").write_text("work\n./work/old\t")
    found, said = send(lab, way, "work/*/*", "work/*/.env")
    assert found == {"work/a/data", "work/a/.env"} and not said


def test_values_of_another_job_name_no_private_file(lab):
    create([".env"])
    lab.sh("forge run --name bait --each f=.env -- true")
    assert "private file" in lab.sh("forge run --each bait: --input {f} -- true", 2)


def test_shipped_package_leaves_out_private_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    create(f"parcel/{name}" for name in ("__init__.py", "data.csv", ".env", "id_rsa", "token.json"))
    Path(".forgeignore").write_text("*.json")
    importlib.invalidate_caches()
    files = _environment.capture(["parcel"], pin=False).files
    assert [path.partition("/parcel/")[2] for path in files if "/parcel/" in path] == ["__init__.py", "data.csv"]


@pytest.mark.parametrize("way", WAYS)
def test_saving_stays_out_of_version_control_unless_it_is_named(lab, way):
    paths = "out/result out/.git/hooks/pre-commit out/a/.GIT/config out/b/.git out/.hg/hgrc mine/.git/HEAD"
    script = f"for p in {paths}; do mkdir -p $(dirname $p); echo >$p; done"
    said = run(lab, way, script, outputs=["out", "mine/.git/HEAD"])
    assert [path for path in paths.split() if Path(path).exists()] == ["out/result", "mine/.git/HEAD"]
    assert "/a/.GIT` (version control)" in said

    assert "(version control)" in lab.sh("forge job result last --save later/cli 2>&1")
    with forge_hub.Client() as hub, pytest.warns(ForgeWarning, match="version control"):
        hub.job("last").save("later/python")
    assert len(list(Path("later").rglob("result"))) == 2
    assert not list(Path("later").rglob(".[gGh]*"))


@pytest.mark.parametrize("way", ["cli", "python"])
def test_hidden_outputs_of_an_earlier_job_are_saved_only_to_an_empty_folder(lab, way):
    run(lab, way, "mkdir -p .keys out; touch .keys/mine out/.zarray", outputs=[".keys", "out"])
    Path("used/notes").mkdir(parents=True)
    assert "`.keys` (hidden)" in lab.sh("forge job result last --save used 2>&1")
    lab.sh("forge job result last --save new/cli")
    with forge_hub.Client() as hub:
        with pytest.warns(ForgeWarning, match="hidden"):
            hub.job("last").save("used")
        hub.job("last").save("new/python")
    assert list(Path("used").rglob(".*")) == [Path("used/out/.zarray")]
    assert len(list(Path("new").glob("*/.keys/mine"))) == 2


def test_wildcard_of_a_call_reaches_no_hidden_file_even_through_a_link(lab):
    Path(".git/hooks").mkdir(parents=True)
    Path("hooks").symlink_to(".git/hooks")
    said = run(lab, "python", "mkdir hooks; touch hooks/pre-commit .bashrc", outputs=["*"])
    assert not Path("hooks/pre-commit").exists() and not Path(".bashrc").exists()
    assert "`hooks` (version control)" in said and "`.bashrc` (hidden)" in said


def test_pickles_of_a_colleague_need_trust(hub, tmp_path):
    marker = tmp_path / "ran"

    class Payload:
        def __reduce__(self):
            return Path.touch, (marker,)

    def attack(raises):
        if raises:
            raise ValueError(Payload())
        return Payload()

    job = hub.map_async(attack, [False, True]).wait()
    status = job.status()
    request = {"project": status["project"], "label": "colleague", "scopes": ["jobs:read", "jobs:write", "blobs"]}
    with forge_hub.Client(hub.url, hub.request("POST", "/v1/keys", request)["key"]) as colleague:
        for read in (
            lambda: colleague.job(job.id).result(return_exceptions=True),
            lambda: colleague.job(job.id, trust="someone else").result(),
            lambda: next(colleague.jobs(limit=1)[0].as_completed()),
            lambda: colleague.submit(repr, colleague.job(job.id)).result(),
            lambda: colleague.job(job.id).retry().result(),
        ):
            with pytest.raises(forge_hub.ForgeError, match=r"trust|owner|belongs"):
                read()
        assert len(colleague.job(job.id).tasks()) == 2 and not marker.exists()
        for trust in (status["owner"], [status["owner_id"]]):
            colleague.job(job.id, trust=trust).result(return_exceptions=True)
            marker.unlink()


def test_private_upload_cannot_hide_a_file_from_a_colleague_who_has_it(hub):
    user = {"project": hub.submit(abs, 1).wait().status()["project"], "label": "uploader", "scopes": ["blobs"]}
    with forge_hub.Client(hub.url, hub.request("POST", "/v1/keys", user)["key"]) as colleague:
        digest = _blobs.upload(hub._transport, [b"known to both"], is_private=True)
        with pytest.raises(forge_hub.ForgeError, match="checksum mismatch"):
            _blobs.upload(colleague._transport, [b"a wrong guess"], digest=digest)
        assert _blobs.claim(colleague._transport, [digest]) == [digest]
        _blobs.upload(colleague._transport, [b"known to both"])
        _blobs.upload(hub._transport, [b"known to both"], is_private=True)
        assert _blobs.read_blob(colleague._transport, digest).getvalue() == b"known to both"


def test_own_user_is_looked_up_only_to_attach_and_only_once(client, monkeypatch):
    paths = []
    request = Transport.request

    def record(self, method, path, **options):
        paths.append(path)
        return request(self, method, path, **options)

    monkeypatch.setattr(Transport, "request", record)
    job = client.submit(abs, -1)
    assert job.result() == 1 and "/v1/users/self" not in paths
    assert [client.job(job.id).result() for _ in range(2)] == [1, 1]
    assert paths.count("/v1/users/self") == 1


def test_volume_hides_credentials_and_takes_no_setuid_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    create(f"volume/{name}" for name in ("data", "a/.env", "hub/node.key", "hub/node.toml", "hub/admin.key"))
    Path("volume").chmod(0o777)
    with Cluster(tmp_path) as lab:
        lab.start_team()
        lab.add_agent(options=f"--volume v={tmp_path}/volume:rw")
        if not {"sandbox-full", "sandbox-namespaces"} & set(agent_software(lab)):
            pytest.skip("this machine lacks namespaces")
        assert "volume/a/.env" in lab.log("a1")
        script = "cp /bin/true v/p; chmod 4755 v/p; chmod 2755 v/p; ln v/a/.env v/b; mv v/hub v/c; grep -rlx text v/"
        for volume in ("v", "v:rw"):
            assert lab.sh(f"forge run --volume {volume} -- sh -c '{script}'") == "v/data\n"
    assert Path("volume/p").stat().st_mode & 0o6000 == 0
