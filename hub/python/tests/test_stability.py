"""The public names and signatures match their snapshot, which ``UPDATE_GOLDEN=1`` regenerates.

They are read from the source, because introspection formats them differently in each version of Python.
"""

import ast
import inspect
import os
from collections.abc import Iterator
from pathlib import Path

import forge_hub

SNAPSHOT = Path(__file__).with_name("stable-python.txt")


def is_public(name: str) -> bool:
    return not name.startswith("_") or name.endswith("__")


def signatures(node: ast.stmt, prefix: str = "") -> Iterator[str]:
    """Yield a line for a public definition, and for each public member of a class."""
    if isinstance(node, ast.ClassDef):
        yield f"{node.name}({', '.join(map(ast.unparse, [*node.bases, *node.keywords]))})"
        for member in node.body:
            yield from signatures(member, f"{node.name}.")
        for part in ast.walk(node):
            match part:
                case ast.Attribute(ast.Name("self"), name, ast.Store()) if is_public(name):
                    yield f"{node.name}.{name}"
    elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and is_public(node.name):
        returns = ast.unparse(node.returns) if node.returns else "Any"
        notes = [f" @{ast.unparse(decorator)}" for decorator in node.decorator_list]
        if isinstance(node, ast.AsyncFunctionDef):
            notes.append(" async")
        yield f"{prefix}{node.name}({ast.unparse(node.args)}) -> {returns}{''.join(notes)}"
    elif isinstance(node, ast.AnnAssign) and is_public(ast.unparse(node.target)):
        yield prefix + ast.unparse(node)


def test_public_signatures_match_their_snapshot() -> None:
    lines: set[str] = set()
    for name in forge_hub.__all__:
        exported = getattr(forge_hub, name)
        for definition in getattr(exported, "__mro__", [exported]):
            if definition.__module__.startswith("forge_hub"):
                lines.update(signatures(ast.parse(inspect.getsource(definition)).body[0]))
    if "UPDATE_GOLDEN" in os.environ:
        SNAPSHOT.write_text("".join(f"{line}\n" for line in sorted(lines)))
    assert sorted(lines) == SNAPSHOT.read_text().splitlines(), "rerun with UPDATE_GOLDEN=1 and review the diff"
