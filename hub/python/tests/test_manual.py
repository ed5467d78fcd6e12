"""Follows the README and the manual page by page, and executes the example notebook. `pages` explains the markup."""

from __future__ import annotations

import itertools
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from pages import DEADLINE_S, Reader, blocks, missing_line

from forge_hub.transport import _program

ROOT = Path(__file__).resolve().parents[3]
MANUAL = ROOT / "hub/docs"
PAGES = [ROOT / "README.md", ROOT / "hub/python/README.md", *sorted(MANUAL.rglob("*.md"))]
LINK = re.compile(r"\]\((?!\w+://)([^)#]*)#?([^)]*)\)")


def name(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """That of a reader who has installed the wheel, and has no contexts yet."""
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "forge").symlink_to(_program.find())
    return _program.environment(str(tmp_path / "config")) | {
        "FORGE": _program.find(),
        "MPLBACKEND": "agg",
        "PATH": os.pathsep.join([str(programs), os.path.dirname(sys.executable), *os.get_exec_path()]),
        "PYTHONPATH": str(ROOT / "hub/python"),
    }


@pytest.fixture
def reader(tmp_path: Path, environment: dict[str, str]) -> Iterator[Reader]:
    reader = Reader(tmp_path, environment)
    yield reader
    reader.close()


@pytest.mark.parametrize("page", [page for page in PAGES if any(b.runs for b in blocks(page.read_text()))], ids=name)
def test_page_works_as_written(page: Path, reader: Reader) -> None:
    # Pages with fixed ports get loopback addresses that no other test run has.
    network = f"127.{1 + os.getpid() // 256 % 250}.{os.getpid() % 256}"
    steps = blocks(re.sub(r"127\.0\.0(?=\.1\d\b)", network, page.read_text()))
    scripts = "\n".join(block.text for block in steps if block.runs)
    for module in ("matplotlib", "numpy", "pandas", "sklearn", "xarray"):
        if f"import {module}" in scripts or f"from {module}" in scripts:
            pytest.importorskip(module)
    shutil.copytree(ROOT / "hub/examples", reader.folder / "hub/examples")
    if re.search(r"\$ forge |Client\(\)", scripts) and not re.search(r"\$ forge (dev|hub init)", scripts):
        reader.check("console", "forge dev", "")
    for block in steps:
        try:
            reader.follow(block)
        except AssertionError as error:
            raise pytest.fail.Exception(f"{name(page)}:{block.line}: {error}", pytrace=False) from None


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


def test_commands_with_placeholders_parse(environment: dict[str, str]) -> None:
    """`sh` blocks cannot be run, but `--help` at the end of a command makes `forge` parse what comes before it."""
    rejected = []
    for page in PAGES:
        scripts = "".join(block.text for block in blocks(page.read_text()) if block.language == "sh")
        for command in re.findall(r"(?m)^(?:exec )?forge ([^$\n]*)$", scripts.replace("\\\n", "")):
            words = shlex.split(re.sub(r"blake3:\w*…", "blake3:" + "0" * 64, command), comments=True)
            arguments = itertools.takewhile(lambda word: word not in ("--", ">", "&", "&&", "|"), words)
            process = subprocess.run(
                [environment["FORGE"], *arguments, "--help"], env=environment, capture_output=True, text=True
            )
            if process.returncode != 0:
                rejected.append(f"{name(page)}: forge {command}\n{process.stderr}")
    assert not rejected, "\n".join(rejected)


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
        "<!-- test: exit 3 -->\n```console\n$ true\n```",
        "```python\n1 / 0\n```",
        "```python\nprint(1)\n```\n\n```text\n2\n```",
    ],
)
def test_wrong_block_fails(markdown: str, reader: Reader) -> None:
    (block,) = blocks(markdown)
    with pytest.raises(AssertionError, match=r"exited with|did not print"):
        reader.follow(block)


def test_output_may_be_abridged_but_not_reordered() -> None:
    printed = "job  j12\nelapsed  1.5 s\nmean  7.1 ± 0.1\n"
    assert missing_line("job j28\nmean 7.1 …", printed) is None
    assert missing_line("elapsed 20 ms\njob j28", printed) == "job j28"
