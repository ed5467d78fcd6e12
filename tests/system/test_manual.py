"""Follows the README and the manual page by page, and runs the examples. `pages` explains the markup.

FORGE_FULL=1 adds the pages that are slow or download packages, and the example scripts.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster
from mentions import mentions, problem
from pages import DEADLINE_S, Reader, blocks, missing_line

from forge_hub.transport import _program

ROOT = Path(__file__).resolve().parents[2]
MANUAL = ROOT / "hub/docs"
PAGES = [ROOT / "README.md", ROOT / "hub/python/README.md", *sorted(MANUAL.rglob("*.md"))]
LINK = re.compile(r"\]\((?!\w+://)([^)#]*)#?([^)]*)\)")
IS_FULL = os.environ.get("FORGE_FULL") == "1"
SLOW = {
    "guides/fleets.md",
    "guides/interruption.md",
    "guides/operating.md",
    "guides/data.md",
    "guides/snakemake.md",
    "guides/software.md",
    "guides/video.md",
    "guides/integrating.md",
}
# The programs that a page needs, other than those of any machine that can build `forge`.
PROGRAMS = {
    str(ROOT / "README.md"): ["curl", "jq"],
    "audit.md": ["jq"],
    "catastrophe.md": ["curl", "jq"],
    "climate.md": ["curl", "jq"],
    "data.md": ["curl", "weed"],
    "files.md": ["make"],
    "integrating.md": ["curl", "jq"],
    "jobs.md": ["curl"],
    "matrices.md": ["curl", "jq"],
    "monte-carlo.md": ["curl", "jq"],
    "provider.md": ["jq"],
    "rest.md": ["curl", "jq"],
    "reproducing.md": ["gdb"],
    "snakemake.md": ["snakemake"],
    "software.md": ["micromamba"],
    "sweeps.md": ["ffmpeg"],
    "video.md": ["curl", "ffmpeg", "jq"],
}
ON_A_CLUSTER = """
import forge_hub, os
os.environ["FORGE_CONFIG_DIR"] = {config!r}
forge_hub.Client._pins_packages = {pins}
forge_hub.local = lambda **_: forge_hub.Client()
"""


def is_followed(page: Path) -> bool:
    is_slow = any(page.match(slow) for slow in SLOW)
    return (IS_FULL or not is_slow) and any(block.runs for block in blocks(page.read_text()))


def starts_local_hub(page: Path) -> bool:
    return any(block.runs and "forge_hub.local(" in block.text for block in blocks(page.read_text()))


def name(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """That of a reader who has installed the wheel, and has no contexts yet."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "forge").symlink_to(_program.find())
    tools = os.path.join(os.path.dirname(_program.find()), "../tools")
    return _program.environment(str(tmp_path / "config")) | {
        "FORGE": _program.find(),
        "FORGE_SANDBOX": "auto",
        "MPLBACKEND": "agg",
        "PATH": os.pathsep.join([str(programs), os.path.dirname(sys.executable), *os.get_exec_path(), tools]),
        "PYTHONPATH": str(ROOT / "hub/python"),
        "XDG_CACHE_HOME": str(tmp_path / "user-cache"),
        "XDG_DATA_HOME": str(tmp_path / "user-data"),
        "XDG_STATE_HOME": str(tmp_path / "user-state"),
    }


@pytest.fixture
def reader(tmp_path: Path, environment: dict[str, str]) -> Iterator[Reader]:
    reader = Reader(tmp_path, environment)
    yield reader
    reader.close()


@pytest.mark.parametrize("page", list(filter(is_followed, PAGES)), ids=name)
def test_page_works_as_written(page: Path, reader: Reader) -> None:
    follow(page, reader)


@pytest.fixture(scope="module")
def two_machines() -> Iterator[Cluster]:
    with Cluster() as cluster:
        cluster.start_team()
        for agent in ("a1", "a2"):
            cluster.forge(f"provider create {agent}-owner")
            cluster.forge(f"project set default --allow-provider {agent}-owner")
            cluster.add_agent(agent, f"--sandbox required --hostname {agent}", 1, f"--provider {agent}-owner")
        yield cluster


@pytest.mark.parametrize("page", list(filter(starts_local_hub, PAGES)), ids=name)
def test_python_recipes_work_on_a_cluster(page: Path, reader: Reader, two_machines: Cluster) -> None:
    """Plain `local()` hides what a recipe takes for granted: the client's files, and one temporary folder."""
    reader.python_preamble = ON_A_CLUSTER.format(config=two_machines.variables["FORGE_CONFIG_DIR"], pins=IS_FULL)
    follow(page, reader)


def follow(page: Path, reader: Reader) -> None:
    for program in PROGRAMS.get(str(page)) or PROGRAMS.get(page.name, ()):
        if not shutil.which(program, path=reader.environment["PATH"]):
            pytest.skip(f"this machine lacks {program}")
    steps = blocks(page.read_text())
    scripts = "\n".join(block.text for block in steps if block.runs)
    for module in ("dask", "matplotlib", "numpy", "pandas", "sklearn", "xarray"):
        if f"import {module}" in scripts or f"from {module}" in scripts:
            pytest.importorskip(module)
    shutil.copytree(ROOT / "hub/examples", reader.folder / "hub/examples")
    for block in steps:
        try:
            reader.follow(block)
        except AssertionError as error:
            raise pytest.fail.Exception(f"{name(page)}:{block.line}: {error}", pytrace=False) from None


if IS_FULL:

    @pytest.mark.parametrize("script", sorted(ROOT.glob("hub/examples/*.sh")), ids=name)
    def test_example_script_runs(script: Path, reader: Reader) -> None:
        reader.check("sh", "given dev_hub", "")
        reader.check("sh", f"'{script}'", "")


def test_example_notebook_runs(tmp_path: Path, environment: dict[str, str]) -> None:
    for module in ("ipykernel", "matplotlib", "nbclient", "xarray"):
        pytest.importorskip(module)
    import nbclient
    import nbformat

    notebook = nbformat.read(ROOT / "hub/examples/tour.ipynb", as_version=4)
    del environment["MPLBACKEND"]
    client = nbclient.NotebookClient(notebook, timeout=DEADLINE_S, resources={"metadata": {"path": tmp_path}})
    client.execute(env=environment)
    shown = {kind for cell in notebook.cells for out in cell.get("outputs", ()) for kind in out.get("data", ())}
    assert {"image/png", "text/html"} <= shown


def test_blocks_that_do_not_run_are_well_formed() -> None:
    for page in PAGES:
        for block in blocks(page.read_text()):
            place = f"{name(page)}:{block.line}"
            if not block.is_example and not block.file:
                is_code = block.language in ("bash", "py", "shell") or re.match(r"(\$|forge|curl) ", block.text)
                assert not is_code, f"{place}: only `sh`, `console` and `python` blocks are tested"
            elif block.language == "python":
                ast.parse(block.text, place)
            elif "skip" in block.directives:
                script = "\n".join(command for command, _ in block.steps())
                assert subprocess.run(["bash", "-n", "-c", script]).returncode == 0, place


def test_python_examples_pass_a_type_check(tmp_path: Path) -> None:
    """A page's blocks form one script, as they do when they run. Its line numbers are those of the page."""
    for page in PAGES:
        scripts: dict[str, list[str]] = {}
        for block in blocks(page.read_text()):
            if block.language == "python":
                lines = scripts.setdefault(block.file or "page.py", [])
                lines += [""] * (block.line - len(lines)) + block.text.splitlines()
        for file, lines in scripts.items():
            module = re.sub(r"\W", "_", f"{name(page)}_{file.removesuffix('.py')}")
            (tmp_path / f"{module}.py").write_text("\n".join(lines))
    # Without this, most of the time would go into the sources of libraries that have no bearing on our own types.
    untyped = "dask.*,IPython.*,matplotlib.*,xarray.*"
    (tmp_path / "mypy.ini").write_text(f"[mypy]\n[mypy-{untyped}]\nfollow_imports = skip\n")
    # A page may show two ways to create `hub`, which have different types.
    options = ["--ignore-missing-imports", "--follow-imports=silent", "--allow-redefinition"]
    command = [sys.executable, "-m", "mypy", *options, "."]
    variables = os.environ | {"MYPYPATH": str(ROOT / "hub/python")}
    checked = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_commands_in_documents_and_messages_exist() -> None:
    """Covers prose, blocks that cannot run here, help texts, hints, the dashboard and the Python package."""
    suffixes = (".md", ".rs", ".py", ".html", ".yml", ".sh")
    files = [
        ROOT / "README.md",
        *(file for folder in ("hub", "log", "projections") for file in (ROOT / folder).rglob("*")),
    ]
    found = set()
    for file in files:
        # The changelog, the release notes and tests name commands that are gone or wrong on purpose.
        if file.suffix in suffixes and not re.search(r"changelog|release-notes|\btests\b|/\.", name(file)):
            text = re.split(r"(?m)^mod tests \{", file.read_text())[0]
            found |= {(name(file), arguments) for arguments in mentions(text)}
    assert len(found) > 500
    wrong = [f"{file}: forge {words}: {reason}" for file, words in sorted(found) if (reason := problem(words))]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "text",
    ["Run `forge nonsense`.", 'format!("forge job nonsense {id}")', "$ forge run --each n=1 \\\n  --nonsense -- true"],
)
def test_wrong_mention_is_found(text: str) -> None:
    (arguments,) = mentions(text)
    assert "nonsense" in problem(arguments)


def test_links_lead_to_headings() -> None:
    broken = []
    for page in PAGES:
        for path, anchor in LINK.findall(page.read_text()):
            target = page.parent / path if path else page
            if anchor and target.suffix == ".md":
                headings = re.findall(r"(?m)^#+ (.*)", target.read_text()) if target.exists() else []
                if anchor not in (re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings):
                    broken.append(f"{name(page)}: {path}#{anchor}")
    assert not broken


def test_index_lists_every_page() -> None:
    index = MANUAL / "README.md"
    listed = {MANUAL / path for path, _ in LINK.findall(index.read_text())}
    assert set(MANUAL.rglob("*.md")) - listed == {index}


@pytest.mark.parametrize(
    "markdown",
    [
        "```console\n$ false\n$ true\n```",
        "```console\n$ echo 7.13\n7.14\n```",
        "<!-- test: figures vary -->\n```console\n$ echo 7.13 failed\n7.14 passed\n```",
        "<!-- test: exit 3 -->\n```console\n$ true\n```",
        "```sh\nfalse\ntrue\n```",
        "```sh\nforge agent run --token nonsense\n```",
        "```python\n1 / 0\n```",
        "```python\nprint(1)\n```\n\n```text\n2\n```",
    ],
)
def test_wrong_block_fails(markdown: str, reader: Reader) -> None:
    (block,) = blocks(markdown)
    with pytest.raises(AssertionError, match=r"exited with|did not print"):
        reader.follow(block)


@pytest.mark.parametrize(
    ("language", "script", "shown"),
    [
        ("sh", "echo warning: too late >&2", "warning: too …"),
        ("python", "import forge_hub; forge_hub.errors.warn('too late')", "…ForgeWarning: too late"),
    ],
)
def test_warning_fails_unless_it_is_shown(language: str, script: str, shown: str, reader: Reader) -> None:
    with pytest.raises(AssertionError, match="does not show"):
        reader.check(language, script.replace("late", "early"), "…")
    reader.check(language, script, shown)


def test_output_may_be_abridged_but_not_reordered() -> None:
    printed = "job  j12\nelapsed  1.5 s\nmean  7.1 ± 0.1\n"
    assert missing_line("job j28\nmean 7.1 …", printed) is None
    assert missing_line("elapsed 20 ms\njob j28", printed) == "job j28"
