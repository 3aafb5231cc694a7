"""Pickles an executor's calls, factoring out the parts that many calls share.

    function, arguments ─┬─ the user's functions, classes and modules ─▶ definitions: a code bundle
                         ├─ the memory of large arrays ────────────────▶ a file each
                         ├─ a large function, such as a ``partial`` ─────▶ a file
                         └─ the rest, including closure variables ─────▶ the call's own pickle

A worker process loads a single code bundle. Each function therefore has its own bundle and its own
processes. The bundle is rebuilt if a call needs another definition, or if one of its functions
refers to a global whose value has changed. Arrays are identified by their bytes, so a modified
array counts as a new one.

Each call is pickled when it is submitted. Queued calls share a single copy of any part whose bytes
are identical: the function, an argument, or an array inside either of them.
"""

from __future__ import annotations

import io
import sys
import types
import weakref
import zlib
from collections.abc import Callable, Hashable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from map_reduce.analysis.bytecode import global_names
from map_reduce.client.executors.command_warnings import CommandWarnings
from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes, SharedBytes
from map_reduce.errors import InputTypeError
from map_reduce.execution.loops.submitted_calls import (
    PLAIN_TYPES,
    Buffers,
    SerializedCall,
    SerializedFunction,
    find_definition,
    with_submit_time,
)
from map_reduce.pickling.arrays import ArrayPickler
from map_reduce.pickling.ownership import MAIN_NAMES
from map_reduce.pickling.pickler import DeferredCall, is_array_view
from map_reduce.shipping.bundle import NAMED_DEFINITIONS
from map_reduce.shipping.installed_imports import select_packages
from map_reduce.system import signals

SHARED_BYTES_MIN = 1 << 20
"""Minimum size at which an array gets a shared file. A smaller array is sent with each call."""

FUNCTION_BYTES_MAX = 4 << 10
"""Maximum size of a function's pickle that is sent with each call. A larger one is sent once."""

COMPARED_BYTES_MIN = 512
"""Minimum size of a part that is deduplicated. Below it, the bookkeeping costs more memory."""

SHARED_PER_CALL_MAX = 64
"""Maximum number of shared files per call. Each one uses a file descriptor in the worker."""

SAMPLED_BYTES = 256
"""Number of bytes sampled from an array to find an earlier array that may be identical."""

BUNDLES_MAX, DEFINITIONS_MAX = 32, 200
"""Maximum number of code bundles, and of definitions per bundle.

These limits matter for programs that keep creating new functions.
"""

Definitions = Mapping[Hashable, Any]
"""Functions, classes and modules, keyed by tokens derived from their ``id``.

If a key is the name of an installed package, its value is a dict of some of that package's modules.
"""


class SharedFunction(NamedTuple):
    """A function that was pickled once for use in many calls.

    Attributes:
        parts: the mutable objects that the function holds, keyed by ``id``.
    """

    function: Any
    packed: SerializedFunction
    definitions: Definitions
    shared: tuple[SharedBytes, ...]
    parts: Mapping[int, Any]

    @property
    def has_state(self) -> bool:
        """Whether the function holds any mutable state."""
        return not self.packed[2]


class _JoinedBytes:
    """A byte string stored as a list of parts, so that queued calls can share some of them.

    It unpickles in the worker as a single ``bytes`` object.
    """

    __slots__ = ("_kept", "_parts")

    def __init__(self, parts: list[bytes | SharedBytes]) -> None:
        self._kept = parts
        self._parts = [part if isinstance(part, bytes) else part.data for part in parts]

    def __len__(self) -> int:
        return sum(map(len, self._parts))

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes.join, (b"", self._parts)


class CallSerializer:
    """Pickles the calls of one executor. This class is thread-safe.

    Args:
        pickle_code: builds the code bundle for a set of definitions. It also receives the function
            of the call that needs them.
        initializer: the workers' initializer, or None.
        shares_memmaps: whether :meth:`pack` sends memmaps as references to their files.
        is_inline: whether the calls run in this process, and can therefore use the original
            functions.
    """

    def __init__(
        self,
        pickle_code: Callable[[Definitions, object], CodeBytes],
        *,
        initializer: object = None,
        shares_memmaps: bool = False,
        is_inline: bool = False,
    ) -> None:
        self._map_pickler = _InlinePickler if is_inline else CallPickler
        self._call_pickler = self._map_pickler
        if shares_memmaps and not is_inline:
            self._call_pickler = _MemmapSharingPickler
        self._pickle_code = pickle_code
        self._warnings = CommandWarnings(initializer)
        self._lock = signals.RLock()
        # Each bundle is keyed by the first definition that its calls need.
        self._bundles: dict[Hashable, CallBundle] = {}
        self._shared: weakref.WeakValueDictionary[Hashable, SharedBytes]
        self._shared = weakref.WeakValueDictionary()
        # The most recently used shared files, which are kept alive even after their calls finish.
        self._latest: tuple[SharedBytes, ...] = ()

    def pack(self, call: tuple[Any, ...]) -> tuple[SerializedCall, BatchDependencies]:
        """Pickle a call in its current state, and return it with its dependencies.

        Raises:
            InputTypeError, FunctionError, ConfigError: the call cannot be sent to the workers.
        """
        (head, *tail), pickler = _dump_or_explain(
            call, call[0], *_split_arguments(*call[1:]), kind=self._call_pickler
        )
        self._warnings.check(pickler.imported_names)
        shared: dict[SharedBytes, None] = {}
        with self._lock:
            source = self._store_function(head, FUNCTION_BYTES_MAX, shared)
            function: SerializedFunction = source, [], False
            arguments = [self._store_inline(tail), self._store_buffers(pickler, shared), True]
            needs = self._find_dependencies(pickler.definitions, call[0], shared)
        return with_submit_time((function, arguments)), needs

    def pack_function(self, function: Any) -> SharedFunction:
        """Pickle a function once for many calls. Raise InputTypeError if that fails."""
        (data,), pickler = _dump_or_explain((function, (), {}), function, kind=self._map_pickler)
        self._warnings.check(pickler.imported_names)
        shared: dict[SharedBytes, None] = {}
        with self._lock:
            source = self._store_function(data, 0, shared)
            buffers = self._store_buffers(pickler, shared)
        is_reusable = _has_no_state(function)
        parts = {} if is_reusable else _list_mutable_objects(pickler)
        packed = source, buffers, is_reusable
        return SharedFunction(function, packed, pickler.definitions, tuple(shared), parts)

    def pack_arguments(
        self, function: SharedFunction, arguments: tuple[Any, ...]
    ) -> tuple[SerializedCall, BatchDependencies]:
        """Pickle one call of a shared function. This raises the same errors as :meth:`pack`."""
        call: tuple[Any, ...] = function.function, arguments, {}
        shared = dict.fromkeys(function.shared)
        if PLAIN_TYPES.issuperset(map(type, arguments)):
            with self._lock:
                needs = self._find_dependencies(function.definitions, call[0], shared)
            return with_submit_time((function.packed, arguments)), needs
        values = _split_arguments(arguments, {})
        pickles, pickler = _dump_or_explain(call, *values, kind=self._map_pickler)
        self._warnings.check(pickler.imported_names)
        if function.parts and not function.parts.keys().isdisjoint(pickler.memo.copy()):
            # The function and its arguments share a mutable object. Pickle them together to
            # preserve that.
            return self.pack(call)
        with self._lock:
            packed = [self._store_inline(pickles), self._store_buffers(pickler, shared), False]
            definitions = {**function.definitions, **pickler.definitions}
            needs = self._find_dependencies(definitions, call[0], shared)
        return with_submit_time((function.packed, packed)), needs

    def list_bundles(self) -> list[tuple[Definitions, CodeBytes]]:
        """Return the definitions and pickled code of each bundle that later calls would use."""
        with self._lock:
            return [(bundle.definitions, bundle.code) for bundle in self._bundles.values()]

    def _store_function(self, data: bytes, bytes_max: int, shared: dict[SharedBytes, None]) -> Any:
        if len(data) <= bytes_max:
            return self._store_inline([data])
        shared[kept := self._get_shared_bytes(data)] = None
        return kept.name

    def _store_inline(self, parts: Sequence[bytes | memoryview]) -> bytes | _JoinedBytes:
        """Join the parts for sending inline with their call, deduplicating the large ones."""
        if max(map(len, parts)) < COMPARED_BYTES_MIN:
            return b"".join(parts)
        return _JoinedBytes(
            [
                bytes(part) if len(part) < COMPARED_BYTES_MIN else self._get_shared_bytes(part)
                for part in parts
            ]
        )

    def _store_buffers(self, pickler: CallPickler, shared: dict[SharedBytes, None]) -> Buffers:
        buffers: Buffers = []
        for buffer in pickler.buffers:
            if buffer.nbytes < SHARED_BYTES_MIN or len(shared) >= SHARED_PER_CALL_MAX:
                buffers.append(self._store_inline([buffer]))
            else:
                shared[kept := self._get_shared_bytes(buffer)] = None
                buffers.append(kept.name)
        return buffers

    def _find_dependencies(
        self, definitions: Definitions, function: object, shared: dict[SharedBytes, None]
    ) -> BatchDependencies:
        self._latest = tuple(shared) or self._latest
        return BatchDependencies(self._find_bundle(definitions, function).code, tuple(shared))

    def _get_shared_bytes(self, buffer: bytes | memoryview) -> SharedBytes:
        """Return a ``SharedBytes`` with the buffer's content, reusing an existing one if possible.

        The lookup first tries the latest object with the same sampled bytes. If its content
        differs, a checksum is used to find an earlier object.
        """
        sample = len(buffer), bytes(buffer[:: len(buffer) // SAMPLED_BYTES + 1])
        known = self._shared.get(sample)
        if known is None:
            known = SharedBytes(bytes(buffer))
        elif not known.data.startswith(buffer):  # startswith() is much faster than == here
            known = self._shared.get(checksum := (len(buffer), zlib.crc32(buffer)))
            if known is None or not known.data.startswith(buffer):
                known = self._shared[checksum] = SharedBytes(bytes(buffer))
        self._shared[sample] = known
        return known

    def _find_bundle(self, needed: Definitions, function: object) -> CallBundle:
        first = next(iter(needed), None)
        bundle = self._bundles.pop(first, None)
        if bundle is None or not bundle.covers_definitions(needed):
            if bundle is not None and len(bundle.definitions) < DEFINITIONS_MAX:
                needed = {**bundle.definitions, **needed}
            bundle = self._create_bundle(needed, function)
        self._bundles[first] = bundle
        if len(self._bundles) > BUNDLES_MAX:
            del self._bundles[next(iter(self._bundles))]
        return bundle

    def _create_bundle(self, needed: Definitions, function: object) -> CallBundle:
        return CallBundle(needed, self._pickle_code(needed, function))


class CallBundle:
    """Pickled definitions, and the values of their functions' globals at the time of pickling."""

    def __init__(self, definitions: Definitions, code: CodeBytes) -> None:
        self.definitions = definitions
        self.code = code
        self.globals = [
            (function.__globals__, name, function.__globals__.get(name))
            for value in definitions.values()
            for function in (value, getattr(value, "__wrapped__", None))
            if isinstance(function, types.FunctionType)
            for name in global_names(function.__code__)
        ]

    def covers_definitions(self, needed: Definitions) -> bool:
        return needed.keys() <= self.definitions.keys() and all(
            namespace.get(name) is value for namespace, name, value in self.globals
        )


class CallPickler(ArrayPickler):
    """A pickler that replaces the user's functions, classes and modules with tokens.

    The replaced objects are collected in ``definitions``. ``imported_names`` has the names of the
    functions and classes that workers import instead.
    """

    def __init__(self, file: Any) -> None:
        super().__init__(file)
        self.definitions: dict[Hashable, Any] = {}
        self.imported_names: list[str] = []

    def reducer_override(self, value: Any) -> Any:
        if value is find_definition:
            return NotImplemented
        if callable(value) and _is_defined_by_script(value):
            return self._reduce_to_reference(value)
        reduced = super().reducer_override(value)
        if reduced is NotImplemented and isinstance(value, type | types.FunctionType):
            self._record_package(value.__module__ or "")
        if reduced is NotImplemented and issubclass(type(value), NAMED_DEFINITIONS):
            self.imported_names.append(value.__name__)
        return reduced

    def _record_package(self, module: str) -> None:
        """Make the bundle import a module that is pickled by name, so nodes can preload it."""
        for package in select_packages(sys.modules.keys() & {module}, is_sent=lambda _: False):
            self.definitions.setdefault(package, {})[module] = sys.modules[module]

    def _reduce_to_reference(self, value: Any) -> Any:
        self.definitions[id(value)] = value
        return find_definition, (id(value),)

    def reduce_own_object(self, value: Any, module: types.ModuleType, name: str) -> Any:
        return self._reduce_to_reference(value)

    def reduce_own_module(self, module: types.ModuleType) -> Any:
        return self._reduce_to_reference(module)

    def class_by_value(self, value: type) -> Any:
        return self._reduce_to_reference(value)

    def function_by_value(self, function: types.FunctionType) -> Any:
        """Pickle a lambda or inner function. Only its code and globals go into the bundle."""
        code = function.__code__
        namespace = function.__globals__
        token = id(code), id(namespace)
        cells = tuple(types.CellType() for _ in code.co_freevars)
        self.definitions[token] = types.FunctionType(code, namespace, None, None, cells)
        template = DeferredCall(find_definition, (token,))
        self.globals_ref[id(namespace)] = DeferredCall(getattr, (template, "__globals__"))
        return super().function_by_value(function)

    def used_globals(
        self,
        function: types.FunctionType,
        owner: types.ModuleType | None,
        annotations: Mapping[str, Any],
    ) -> dict[str, Any]:
        return {}


class _MemmapSharingPickler(CallPickler):
    def reducer_override(self, value: Any) -> Any:
        if is_array_view(value):
            from map_reduce.pickling.memmap_references import reduce_to_reference

            if (reduced := reduce_to_reference(value)) is not NotImplemented:
                return reduced
        return super().reducer_override(value)


class _InlinePickler(CallPickler):
    """A pickler for inline mode. It copies data, but passes memmaps and callables by reference."""

    def reducer_override(self, value: Any) -> Any:
        # A joblib batch is callable, but it holds the calls' data, which must be copied.
        is_batch = type(value).__module__ == "joblib.parallel"
        is_function = callable(value) and value is not find_definition and not is_batch
        if is_function or isinstance(value, getattr(sys.modules.get("numpy"), "memmap", ())):
            return self._reduce_to_reference(value)
        return super().reducer_override(value)


def _split_arguments(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> list[Any]:
    """Return the values to pickle in sequence for a call's arguments.

    These are each potentially large argument, and then all arguments together. The last pickle only
    refers back to the large arguments.
    """
    large = (
        value
        for value in (*arguments, *keywords.values())
        if type(value) not in PLAIN_TYPES or sys.getsizeof(value) >= COMPARED_BYTES_MIN
    )
    return [*large, (arguments, keywords)]


def _is_defined_by_script(value: Any) -> bool:
    """Return whether the value is a possibly decorated top-level function or class of the
    script."""
    if getattr(value, "__module__", None) not in MAIN_NAMES:
        return False
    return vars(sys.modules["__main__"]).get(getattr(value, "__qualname__", "")) is value


def _has_no_state(function: Any) -> bool:
    """Return whether the function has no state that a call could modify, apart from globals."""
    if type(function) is partial:
        bound = (*function.args, *function.keywords.values())
        return PLAIN_TYPES.issuperset(map(type, bound)) and _has_no_state(function.func)
    if type(function) is types.FunctionType and not _is_defined_by_script(function):
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        return not function.__closure__ and PLAIN_TYPES.issuperset(map(type, defaults))
    if type(function) is types.BuiltinFunctionType:
        return isinstance(function.__self__, types.ModuleType)
    return isinstance(function, type) or _is_defined_by_script(function)


def _list_mutable_objects(pickler: CallPickler) -> dict[int, Any]:
    """Return the mutable objects that the pickler has pickled by value, keyed by ``id``."""
    constant = str, bytes, tuple, type, types.FunctionType, types.BuiltinFunctionType
    memo = pickler.memo.copy()
    return {id_: value for id_, (_, value) in memo.items() if not isinstance(value, constant)}


def _dump(*values: Any, kind: type[CallPickler] = CallPickler) -> tuple[list[bytes], CallPickler]:
    """Pickle each value separately, with a shared memo so that it can refer to earlier values."""
    with io.BytesIO() as file:
        pickler = kind(file)
        pickles = []
        for value in values:
            pickler.dump(value)
            pickles.append(file.getvalue())
            file.seek(0)
            file.truncate()
        return pickles, pickler


def _dump_or_explain(
    call: tuple[Any, ...], *values: Any, kind: type[CallPickler] = CallPickler
) -> tuple[list[bytes], CallPickler]:
    try:
        return _dump(*values, kind=kind)
    except MemoryError:
        raise
    except Exception as error:
        # A user's __reduce__ can raise any exception.
        raise InputTypeError(_describe_pickling_error(call, error)) from error


def _describe_pickling_error(call: tuple[Any, ...], error: Exception) -> str:
    from map_reduce.shipping.unpicklable import find_unpicklable, hint_for_item

    function, arguments, keywords = call
    parts = {"the function": function}
    parts |= {f"argument {number}": value for number, value in enumerate(arguments, 1)}
    parts |= {f"the argument {name!r}": value for name, value in keywords.items()}
    for where, part in parts.items():
        if (sentence := find_unpicklable(part, lambda value: _dump(value)[0][0])) is not None:
            hint = hint_for_item(sentence).replace("that map needs", "that the function needs")
            return f"{where} of the call cannot be sent to workers: {sentence} {hint}"
    return f"the call cannot be pickled: {error}"
