"""Copies calls at the moment of their submission, without using the network.

To *pack* a call is to turn it into an `Item`: a pickle with a snapshot of the variables that it needs or, in a map
whose function is pickled only once, a plain tuple of scalar arguments.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Sequence, Sized
from typing import Any

from ..errors import InvalidRequestError
from ..files._spool import SPOOLED_BYTES_MIN, Spool
from . import _captions
from ._pickling import Packed, Pickler, Ref
from ._shipping import SEPARATE_BLOB_BYTES_MIN, Item
from .state import _imports
from .state._code import has_global_name
from .state._tracker import CallPickler, Tracker

ITEMS_MAX = 10_000_000
SEARCHED_MAX = 64

_SCALARS = frozenset({type(None), bool, int, float})
_CONTAINERS = frozenset({list, tuple, dict})
#: Iterating over these runs none of the user's code, which could change an array between two calls.
_STATIC_ITERABLES = frozenset({list, tuple, range, itertools.repeat})


@dataclasses.dataclass
class MapFunction:
    """The function of a map, pickled once. Each call's pickle can refer to the objects in the memo of `pickler`."""

    pickler: Pickler
    packed: Packed
    #: Whether the pickle is just the function's name, so that a worker need not load a copy for each call.
    is_name: bool
    parameter_names: Sequence[str]


class Packer:
    """Packs the calls of one job or one executor. `describe_process` says what their workers inherit."""

    def __init__(self, tracker: Tracker, describe_process: Callable[[], dict[str, Any]]) -> None:
        self._tracker = tracker
        self._inputs = tracker.inputs
        self._describe_process = describe_process
        #: What workers inherit, as of the first call.
        self.inherited: dict[str, Any] = {}
        #: Overrides how an object is pickled. See `Pickler`.
        self.reduce: Callable[[Any], Any] | None = None
        self.spool = Spool()
        self.map_function: MapFunction | None = None
        #: The initializer's pickle for each epoch that has calls.
        self.initializers: weakref.WeakKeyDictionary[_imports.Epoch, Packed] = weakref.WeakKeyDictionary()
        #: The long strings among the last call's arguments, by position, each with its `Ref` if it has recurred.
        self._last_long_strings: dict[int, tuple[Any, Ref[Any] | None]] = {}

    def pack_initializer(self, initializer: Callable[[], object], call: Packed | None = None) -> Packed:
        """Copy what each worker calls first, unless that has been done for the epoch of this call."""
        epoch = call.epoch if call and call.epoch else _imports.epoch
        if epoch not in self.initializers:
            self.initializers[epoch] = CallPickler(Spool(), self._tracker).pack_initializer(initializer)
        return self.initializers[epoch]

    def _pickler(self) -> CallPickler:
        self.inherited = self.inherited or self._describe_process()
        return CallPickler(self.spool, self._tracker, self.reduce)

    def pack(
        self,
        function: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        what: str,
        as_given: tuple[tuple[Any, ...], dict[str, Any]] | None = None,
        stored_files: list[Any] | None = None,
    ) -> Item:
        """Return a copy of a call. `what` describes the call in error messages.

        If `function` is a wrapper that runs a chunk or a joblib batch, `as_given` has the arguments and keywords of the
        user's first call in it. A retry passes `stored_files`, the call's input files from the original job.
        """
        user_args, user_kwargs = as_given or (args, kwargs)
        input_files = stored_files or self._select_files(function, user_args, user_kwargs)
        if self.map_function and not input_files and all(map(_is_scalar, args)):
            # The map's function has been packed, and scalars are sent as they are.
            return args
        if as_given:
            values = [*user_args, *user_kwargs.values()]
        else:
            args = tuple(map(self._ref_if_repeated, args, itertools.count()))
            values = [function, *args, *kwargs.values()]
        # Objects that other calls may have too come first in the pickle, so that their bytes are uploaded only once.
        packed = self._pickle((_likely_shared(values), function, args, kwargs), what)
        packed.files = input_files
        packed.caption = _captions.of_arguments(_captions.parameter_names(function), args, kwargs)
        return packed

    def _select_files(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Any]:
        """Return the input files that the functions among the option `inputs` choose for one call."""
        # The keywords of a map are bound to its function.
        bound = function.keywords if self._inputs.selectors and isinstance(function, functools.partial) else {}
        return self._inputs.select(args, bound | kwargs, self.spool)

    def _pickle(self, call: tuple[Any, ...], what: str) -> Packed:
        pickler = self._pickler()
        pickler.is_for_one_call = True
        if self.map_function:
            pickler.follow(self.map_function.pickler)
        # All calls of a map have the variables as they were when its function was packed.
        return pickler.pack_call(call, what, may_have_changed=self.map_function is None)

    def _ref_if_repeated(self, value: Any, position: int) -> Any:
        """Replace a long string by a shared `Ref` if the previous call had the same string at this position."""
        previous, ref = self._last_long_strings.pop(position, (None, None))
        if type(value) not in (bytes, str) or len(value) < SEPARATE_BLOB_BYTES_MIN:
            return value
        if value is not previous:
            self._last_long_strings[position] = (value, None)
            return value
        ref = ref or Ref(value)
        self._last_long_strings[position] = (value, ref)
        return ref

    def pack_map_function(self, function: Any) -> None:
        """Pickle the function of a map once, for all of its calls."""
        pickler = self._pickler()
        packed = pickler.pack_call(function, "the function, or a variable that it uses,")
        self.map_function = MapFunction(pickler, packed, has_global_name(function), _captions.parameter_names(function))

    def pack_map(self, function: Any, iterables: Sequence[Iterable[Any]]) -> list[Item]:
        """Pack a call for each tuple of arguments from `iterables`, which are consumed one item at a time."""
        if all(isinstance(values, Sized) for values in iterables):
            _check_item_count(min(map(_length, iterables), default=0))
        self.spool = Spool(is_static=_STATIC_ITERABLES.issuperset(map(type, iterables)))
        # The function is pickled once, unless it is pickled by value and a generator could change it between calls.
        if has_global_name(function) or types.GeneratorType not in map(type, iterables):
            self.pack_map_function(function)
        calls = itertools.islice(zip(*iterables, strict=False), ITEMS_MAX + 1)
        if not self._inputs.selectors and all(map(_has_only_scalars, iterables)):
            items: list[Item] = list(calls)
        else:
            items = [self.pack(function, args, {}, f"item {number}") for number, args in enumerate(calls)]
        _check_item_count(len(items))
        return items


def _length(values: Any) -> int:
    try:
        return len(values)
    except OverflowError:  # A range can be longer than `len` can say.
        return sys.maxsize


def _check_item_count(count: int) -> None:
    if count > ITEMS_MAX:
        fix = "do more work in each call, or use an executor's `map` with `buffersize=`"
        raise InvalidRequestError(f"a map is limited to {ITEMS_MAX:,} items", "too_many_items", [fix])


def _likely_shared(values: list[Any]) -> list[Any]:
    """Return the objects in `values` that other calls may have too: long containers first, then other non-scalars.

    A call's pickle starts with this list. Pickle numbers objects in the order in which it meets them, so an object has
    the same bytes in every call, and can be uploaded just once, only if it precedes the arguments that vary.
    """
    long_containers = []
    others = []
    # The list grows while it is read, which searches short containers breadth first.
    pending = list(values)
    for value in itertools.islice(pending, SEARCHED_MAX):
        if _is_scalar(value):
            continue
        if type(value) not in _CONTAINERS:
            others.append(value)
        elif len(value) > SEARCHED_MAX:
            long_containers.append(value)
        else:
            pending += value.values() if type(value) is dict else value
    return sorted(long_containers, key=len, reverse=True) + others


def _is_scalar(value: Any) -> bool:
    return type(value) in _SCALARS or (type(value) is str and len(value) < SPOOLED_BYTES_MIN)


def _has_only_scalars(values: Iterable[Any]) -> bool:
    """Return whether the values are known to need no packing, without consuming an iterator."""
    return type(values) is range or (type(values) in (list, tuple) and _SCALARS.issuperset(map(type, values)))
