"""Reads from a module's source what importing it does to its variables."""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from . import _code

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def absolute(imports: Iterable[str], package: str | None) -> set[str]:
    """Return the full names of some imported modules, and of the packages above them."""
    found = set()
    for each in imports:
        with contextlib.suppress(ImportError):
            name = importlib.util.resolve_name(each, package)
            while name:
                found.add(name)
                name = name.rpartition(".")[0]
    return found


class Source:
    """The parsed source of a module. Variables are named by paths such as `RATE` and `Model.rate`."""

    def __init__(self, text: bytes, package: str | None) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                self._tree = ast.parse(text)
            except (SyntaxError, ValueError):
                self._tree = ast.parse("")
            self.code = compile(self._tree, "<module>", "exec", dont_inherit=True)
        self.package = package
        self.names = _code.names_in(self.code)
        self.imports = absolute(self.names.imports, package)

    def may_bind(self, name: str) -> bool:
        """Return whether importing the module can create this variable."""
        if self.names.has_computed_globals or any(each.endswith("*") for each in self.names.imports):
            return True
        return name in self.names.assigned or name in self.code.co_names

    def literals(self) -> dict[str, Any]:
        """Return the variables that get a literal, which the rest of the top level leaves alone."""
        writes = Counter(path for prefix, each in _statements(self._tree.body) for path in _written(prefix, each))
        found = {}
        for prefix, statement in _statements(self._tree.body):
            match statement:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                    if writes[prefix + name] == 1:
                        with contextlib.suppress(ValueError, TypeError):
                            found[prefix + name] = ast.literal_eval(value)
        return found

    def edited_since(self, earlier: Source) -> set[str]:
        """Return the variables that new or changed statements bind. A class stands for its members."""
        known = {(prefix, ast.dump(statement)) for prefix, statement in _statements(earlier._tree.body)}
        edited: set[str] = set()
        for prefix, statement in _statements(self._tree.body):
            if not isinstance(statement, ast.ClassDef) and (prefix, ast.dump(statement)) not in known:
                edited.update(_written(prefix, statement))
        return edited

    def derived(self, changed_in: Callable[[str], Collection[str]]) -> set[str]:
        """Return the variables that may be computed from certain variables of other modules."""
        foreign = {name for module in self.imports for name in changed_in(module)}
        if not foreign:
            return set()
        derived = foreign.copy() if any(each.endswith("*") for each in self.names.imports) else set()
        readers: set[str] = set()
        for prefix, statement in _statements(self._tree.body):
            for node in _evaluated(statement):
                if isinstance(node, ast.ImportFrom):
                    derived.update(each.asname or each.name for each in node.names if each.name in foreign)
            names = {path.removeprefix(prefix) for path in derived} | readers
            if _mentions(_evaluated(statement), names, foreign):
                derived.update(_written(prefix, statement))
            if isinstance(statement, (*_FUNCTIONS, ast.ClassDef)) and _mentions(ast.walk(statement), names, foreign):
                readers.add(statement.name)
        return derived

    def readers(self, variables: set[str]) -> set[str]:
        """Return these variables, and the top-level functions and classes that use them."""
        found = set(variables)
        definitions = [each for each in self._tree.body if isinstance(each, (*_FUNCTIONS, ast.ClassDef))]
        while more := {each.name for each in definitions if _mentions(ast.walk(each), found, found)} - found:
            found |= more
        return found


def _statements(body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, ast.stmt]]:
    """Yield the statements of a module and of its classes, each with the prefix of the variables that it binds."""
    for statement in body:
        yield prefix, statement
        if isinstance(statement, ast.ClassDef):
            yield from _statements(statement.body, f"{prefix}{statement.name}.")


def _evaluated(node: ast.AST) -> Iterator[ast.AST]:
    """Like `ast.walk`, but without the bodies of definitions."""
    yield node
    children: Iterable[ast.AST | None]
    if isinstance(node, _FUNCTIONS):
        children = [*node.decorator_list, *node.args.defaults, *node.args.kw_defaults]
    elif isinstance(node, ast.ClassDef):
        children = node.bases
    else:
        children = ast.iter_child_nodes(node)
    for child in filter(None, children):
        yield from _evaluated(child)


def _written(prefix: str, statement: ast.stmt) -> Iterator[str]:
    for node in _evaluated(statement):
        match node:
            case ast.Name(name, ast.Store()) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield prefix + name
            case ast.Subscript(ast.Name(name), _, ast.Store()) | ast.Expr(ast.Call(ast.Attribute(ast.Name(name)))):
                yield prefix + name
            case ast.Attribute(ast.Name(name), _, ast.Store()):
                yield prefix + name


def _mentions(nodes: Iterable[ast.AST], names: set[str], attributes: set[str]) -> bool:
    return any(
        (isinstance(node, ast.Name) and node.id in names)
        or (isinstance(node, ast.Attribute) and node.attr in attributes)
        for node in nodes
    )
