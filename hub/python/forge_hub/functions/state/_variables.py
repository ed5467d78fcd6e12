"""Gives each variable a new version whenever this process changes it, and pickles that version.

Variables are pickled separately, so that a change to one leaves the others alone. If an unchanged variable holds
the same object, a pickle *borrows* it instead of copying it, so that the two are aliases on a worker too.
"""

from __future__ import annotations

import enum
import itertools
import sys
import time
import types
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from cloudpickle.cloudpickle import _dynamic_class_reduce

from ...errors import UnpicklableError
from ...files._blobs import digest_of
from ...files._inputs import Inputs
from ...files._spool import Spool
from ...project._roots import in_main_project, main_prefixes
from .. import _replica
from .._pickling import Packed, Pickler
from .._replica import ABSENT, CLASSES_MAX, Key, OwnerKey
from . import _code, _imports
from ._comparisons import Comparisons
from ._fingerprint import ITEMS_MAX, Fingerprint


@dataclass(eq=False)
class Value:
    """The pickle of one version of a variable, or of the definition of a class."""

    version: str
    packed: Packed
    uses: _code.Uses
    imported: set[str]
    #: The other values that hold objects to which this pickle refers.
    dependencies: list[Value]


@dataclass(eq=False)
class _Copy:
    """What a value was pickled from. Queued calls hold only the value, which keeps none of these objects alive."""

    value: Value
    fingerprint: Fingerprint
    #: The variable's object, followed by the objects in it to which other pickles can refer.
    objects: list[Any]
    #: Where a worker finds each shared object, by ID: at an index of another copy, or in an imported variable.
    references: dict[int, tuple[_Copy, int] | Key]
    #: The label of the variable, for warnings.
    label: str


@dataclass(eq=False)
class Owner:
    """A module or a class that holds variables. It is the script, or workers import it or get its definition."""

    obj: Any
    key: OwnerKey
    record: _imports.Import | None = None
    definition: Value | None = None
    variables: dict[str, Variable] = field(default_factory=dict)

    def variable(self, name: str) -> Variable:
        if name not in self.variables:
            self.variables[name] = Variable(self, name)
        return self.variables[name]

    def names(self) -> list[str]:
        """Return the names of its variables, including the deleted ones."""
        paths = (path.rpartition(".") for path in (self.record.baselines if self.record else ()))
        imported = (name for owner, _, name in paths if owner == self.key[1])
        return list(dict.fromkeys([*_code.variable_names(self.obj), *imported, *self.variables]))


class Variable:
    """A name in a module or a class, as it was last seen."""

    def __init__(self, owner: Owner, name: str) -> None:
        self.owner = owner
        self.name = name
        self.key: Key = (owner.key, name)
        self.path = f"{owner.key[1]}.{name}" if owner.key[1] else name
        self.label = name if owner.key == (_code.SCRIPT, "") else f"{owner.obj.__name__}.{name}"
        self.change_count = 0
        self.forget()

    def forget(self) -> None:
        #: Tells this state of the variable from any other, without keeping its objects alive.
        self.stamp = object()
        self.fingerprint: Fingerprint | None = None
        self.copy: _Copy | None = None
        #: The version that workers should install, or None if they keep whatever they have.
        self.version: str | None = _replica.DELETED
        #: Why workers may not get this value.
        self.problem: str | UnpicklableError | None = None

    def read(self) -> Any:
        return _replica.read_variable(self.owner.obj, self.name)

    def is_unchanged(self) -> bool:
        if self.fingerprint is None:
            return False
        return self.fingerprint.matches(self.read(), self.copy.objects[1:] if self.copy else ())

    def uses(self) -> _code.Uses:
        uses = _code.Uses()
        if self.fingerprint:
            uses.update(self.fingerprint.uses)
        if self.copy:
            uses.update(self.copy.value.uses)
        return uses


class Variables:
    """The variables that calls have used in one epoch. The caller serializes access."""

    def __init__(self) -> None:
        self.epoch = _imports.epoch
        self._modules: dict[str, Owner] = {}
        #: The classes, least recently used first.
        self._classes: dict[type, Owner] = {}
        self._being_defined: set[type] = set()

    def module(self, name: str) -> Owner:
        if name not in self._modules or self._modules[name].obj is not sys.modules[name]:
            record = None if name == _code.SCRIPT else _imports.find(name)
            self._modules[name] = Owner(sys.modules[name], (name, ""), record)
        return self._modules[name]

    def of_class(self, kind: type) -> Owner:
        owner = self._classes.pop(kind, None) or self._define(kind)
        self._classes[kind] = owner
        if len(self._classes) > CLASSES_MAX:
            del self._classes[next(iter(self._classes))]
        return owner

    def _define(self, kind: type) -> Owner:
        path = kind.__qualname__
        record = self.module(kind.__module__).record if _code.is_own(kind.__module__) else None
        if record and record.owners.get(path) is kind and record.is_reproducible(path):
            return Owner(kind, (kind.__module__, path), record)
        pickler = _ValuePickler(self, None, Spool())
        self._being_defined.add(kind)
        try:
            packed = pickler.pack([kind], f"the class `{path}`")
        finally:
            self._being_defined.remove(kind)
        definition = Value(_version(packed.digest), packed, pickler.uses, pickler.imported, [])
        owner = Owner(kind, ("", definition.version), definition=definition)
        for name in _code.variable_names(kind):
            owner.variable(name)
        return owner

    def reduce_class(self, kind: type) -> Any:
        """Return how a pickle refers to a class, or None if that pickle is part of its definition."""
        return None if kind in self._being_defined else (_replica.owner, (self.of_class(kind).key,))

    def _all(self) -> Iterator[Variable]:
        for owner in [*self._modules.values(), *self._classes.values()]:
            yield from list(owner.variables.values())

    def release(self) -> None:
        """Let go of the objects that their variables no longer hold."""
        for variable in self._all():
            if variable.copy and variable.copy.objects[0] is not variable.read() and not variable.is_unchanged():
                variable.forget()

    def refresh(self, variable: Variable, comparisons: Comparisons) -> None:
        """Bring a variable's version up to date."""
        if variable.is_unchanged() and self.verify(variable, comparisons):
            return
        variable.forget()
        obj = variable.read()
        record = variable.owner.record
        fingerprint = Fingerprint(obj)
        if record and record.verify(variable.path, comparisons):
            variable.version = _replica.imported_version(obj, record.name)
            if variable.path in record.doubtful:
                variable.problem = "may have been changed before `forge_hub` was imported, which should come first"
        elif record and obj is True and variable.path in record.source.names.guards:
            variable.version = None
            variable.problem = "seems to record that this process has been set up"
        elif obj is not ABSENT:
            try:
                variable.copy = self._copy(variable, fingerprint, comparisons)
                variable.version = variable.copy.value.version
            except UnpicklableError as error:
                variable.version = None
                variable.problem = error
        variable.fingerprint = fingerprint

    def _copy(self, variable: Variable, fingerprint: Fingerprint, comparisons: Comparisons) -> _Copy:
        # Walk the value again to drop temporary objects, which the first walk itself created.
        lasting = Fingerprint(fingerprint.value, fingerprint).objects
        objects = [fingerprint.value, *(each for each in fingerprint.shareable if id(each) in lasting)]
        references = self._references(lasting, comparisons)
        pickler = self._pickler(references, fingerprint, comparisons.inputs, Spool())
        started = time.thread_time()
        packed = pickler.pack(objects, f"the variable `{variable.label}`")
        comparisons.record(fingerprint, time.thread_time() - started)
        variable.change_count += 1
        version = _version(variable.key, variable.change_count, packed.digest)
        dependencies = [place.value for place, _ in references.values() if isinstance(place, _Copy)]
        value = Value(version, packed, pickler.uses, pickler.imported, list(dict.fromkeys(dependencies)))
        return _Copy(value, fingerprint, objects, references, variable.label)

    def _references(self, objects: dict[int, Any], comparisons: Comparisons) -> dict[int, tuple[_Copy, int] | Key]:
        references: dict[int, tuple[_Copy, int] | Key] = {}
        if not objects:
            return references
        for other in self._all():
            copy = other.copy
            if copy is None or objects.keys().isdisjoint(copy.fingerprint.objects.keys()):
                continue
            common = {id(each): at for at, each in enumerate(copy.objects) if at and id(each) in objects}
            if common and other.is_unchanged() and self._verify(copy, comparisons):
                references |= {identity: copy.references.get(identity, (copy, at)) for identity, at in common.items()}
        for identity in objects.keys() & self.epoch.origins.keys():
            record, path = self.epoch.origins[identity]
            if sys.modules.get(record.name) is record.module and record.verify(path, comparisons):
                owner, _, name = path.rpartition(".")
                references[identity] = ((record.name, owner), name)
        if any(type(each).__module__ == "argparse" for each in objects.values()):
            # argparse compares `SUPPRESS` by identity, so it must not be copied.
            references[id(sys.modules["argparse"].SUPPRESS)] = (("argparse", ""), "SUPPRESS")
        return references

    def verify(self, variable: Variable, comparisons: Comparisons) -> bool:
        """Return whether all of a variable is as in its pickle, or as its module's import has left it."""
        if variable.copy:
            return self._verify(variable.copy, comparisons)
        record = variable.owner.record
        is_sampled = variable.fingerprint and variable.fingerprint.is_sampled
        return record.verify(variable.path, comparisons) if record and variable.version and is_sampled else True

    def _verify(self, copy: _Copy, comparisons: Comparisons) -> bool:
        return comparisons.verify(copy.fingerprint, copy.label, lambda: self._compare(copy, comparisons))

    def _compare(self, copy: _Copy, comparisons: Comparisons) -> bool:
        """Compare what a fingerprint leaves out: the rest of a large value, and where a job's inputs put its paths."""
        inputs = comparisons.inputs
        if copy.fingerprint.is_sampled or copy.fingerprint.has_paths:
            imported = [
                self.epoch.origins.get(each) for each, (place, _) in copy.references.items() if type(place) is tuple
            ]
            if not all(record.verify(path, comparisons) for record, path in filter(None, imported)):
                return False
            dependencies = {place for place, _ in copy.references.values() if isinstance(place, _Copy)}
            # Only the digest is needed, so arrays are hashed in place instead of being copied to disk.
            pickler = self._pickler(copy.references, copy.fingerprint, inputs, Spool(is_static=True))
            try:
                packed = pickler.pack(copy.objects, "a variable")
            except UnpicklableError:
                return False
            if packed.digest != copy.value.packed.digest:
                return False
            if not all(self._verify(each, comparisons) for each in dependencies):
                return False
        return True

    def _pickler(
        self, references: dict[int, tuple[_Copy, int] | Key], fingerprint: Fingerprint, inputs: Inputs, spool: Spool
    ) -> Pickler:
        if references or _has_project_path(fingerprint):
            return _ReferencingPickler(self, inputs, spool, references)
        return _ValuePickler(self, inputs, spool)


def _has_project_path(fingerprint: Fingerprint) -> bool:
    """Return whether a value holds a string such as ``os.path.dirname(__file__)``."""
    prefixes = tuple(prefix[:-1] for prefix in main_prefixes())
    return bool(prefixes) and any(text.startswith(prefixes) for text in _strings_in(fingerprint))


def _strings_in(fingerprint: Fingerprint) -> Iterator[str]:
    """Yield the strings that a value holds."""
    containers = (each for each in fingerprint.objects.values() if type(each) in (dict, list, set, tuple))
    samples = (itertools.islice(each.values() if type(each) is dict else each, ITEMS_MAX) for each in containers)
    return (value for value in itertools.chain([fingerprint.value], *samples) if type(value) is str)


def _member_attributes(kind: type) -> dict[str, dict[str, Any]]:
    """Return what an enum's `__init__` has set on each member, which cloudpickle leaves out."""
    members: Any = kind.__members__ if isinstance(kind, enum.EnumMeta) else {}
    return {
        name: {key: value for key, value in vars(member).items() if not key[0] == key[-1] == "_"}
        for name, member in members.items()
    }


def _version(*parts: object) -> str:
    return digest_of(repr(parts).encode())[-24:]


class _ValuePickler(Pickler):
    """Pickles the user's functions by value, since their names may stand for others by the time it is loaded."""

    def __init__(self, variables: Variables, inputs: Inputs | None, spool: Spool) -> None:
        super().__init__(spool, set(), inputs=inputs)
        self._variables = variables

    def reduce_own(self, obj: Any) -> Any:
        if isinstance(obj, type):
            return self._variables.reduce_class(obj) or self._reduce_definition(obj)
        if type(obj) is types.FunctionType and (home := _code.home_of(obj)):
            return self.reduce_bound(obj, home)
        return self.reduce_copy(obj)

    def _reduce_definition(self, kind: type) -> Any:
        """Leave out the data attributes, which follow as variables."""
        make, arguments, (attributes, slots), *_ = _dynamic_class_reduce(kind)
        for name in _code.variable_names(kind):
            if type(attributes.get(name)) not in _code.METHOD_TYPES:
                attributes.pop(name, None)
        state = (attributes, slots, _member_attributes(kind))
        return _replica.make_class, (make, *arguments), state, None, None, _replica.fill_class


class _ReferencingPickler(_ValuePickler):
    """A pickler that refers to objects in other pickles. It is separate because `persistent_id` slows pickling."""

    def __init__(
        self, variables: Variables, inputs: Inputs, spool: Spool, references: dict[int, tuple[_Copy, int] | Key]
    ) -> None:
        super().__init__(variables, inputs, spool)
        self._references = references

    def persistent_id(self, obj: Any) -> Any:
        if type(obj) is str and in_main_project(obj) is not None:
            return obj
        if id(obj) not in self._references:
            return None
        place, position = self._references[id(obj)]
        if isinstance(place, _Copy):
            return place.value.version, position
        module, path = place
        self.uses.variables[module, path.partition(".")[0] or str(position)] = None
        return place, position
