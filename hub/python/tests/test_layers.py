"""The parts of the package import each other without cycles, and are loaded only when they are needed."""

import ast
import graphlib
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from importlib.util import resolve_name
from pathlib import Path

import pytest

import forge_hub

ROOT = Path(forge_hub.__file__).parent


def imports(node: ast.AST, package: str) -> Iterator[str]:
    """Yield the full name of everything that is imported at run time, also within functions."""
    if isinstance(node, ast.ImportFrom):
        module = resolve_name("." * node.level + (node.module or ""), package)
        yield from (f"{module}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from imports(child, package)


def test_subpackages_have_no_import_cycle() -> None:
    needs: dict[str, set[str]] = defaultdict(set)
    for path in ROOT.rglob("*.py"):
        part = path.relative_to(ROOT).parts[0].removesuffix(".py")
        package = ".".join(path.parent.relative_to(ROOT.parent).parts)
        names = imports(ast.parse(path.read_bytes()), package)
        needs[part] |= {name.split(".")[1] for name in names if name.startswith("forge_hub.")} - {part}
    assert "transport" in needs["jobs"]
    graphlib.TopologicalSorter(needs).prepare()  # Raises an error that lists the cycle.


def run(code: str) -> str:
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT.parent, capture_output=True, text=True).stdout.strip()


def test_import_loads_the_package_only_at_its_first_use() -> None:
    slow = {"cloudpickle", "forge_hub._client", "urllib3"}
    loaded = f"print(sorted({slow} & set(sys.modules)))"
    assert run(f"import sys, forge_hub; {loaded}; forge_hub.Client; {loaded}") == f"[]\n{sorted(slow)}"


@pytest.mark.parametrize(
    "code",
    [
        "from forge_hub import *; print(Client.__name__)",
        "import forge_hub; print(*{'Client'} & set(dir(forge_hub)))",
        "import forge_hub; forge_hub.errors.ForgeError; print(forge_hub.Client.__name__)",
        "import forge_hub.transport._program; from forge_hub import Client; print(Client.__name__)",
    ],
)
def test_every_form_of_import_finds_the_names(code: str) -> None:
    assert run(code) == "Client"
