"""Observes whether steps or a map function change their data in a worker, by comparing snapshots.

A worker whose steps have changed their data stops sharing its tasks, caches no results by item, and
checks whether the results depend on earlier items (``order_check.py``).

A snapshot starts at the steps, and follows the variables and attributes that the user's code names.
It also follows the contents of containers, as far as the limits below allow. The objects of
installed packages and the caches of :mod:`functools` are omitted, because they only memoize.

Invariants:

- A snapshot runs no user code, so it accesses objects only through the methods of built-in types.
- A snapshot keeps only scalars and random generators alive, so that finalizers run on time.
"""

from __future__ import annotations

import gc
import sys
import time
import zlib
from array import array
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from functools import cache, cached_property, partial
from itertools import islice
from types import (
    BuiltinMethodType,
    FunctionType,
    GetSetDescriptorType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    NoneType,
)
from typing import Any

from map_reduce.analysis.bytecode import can_store_outside, find_imports, inner_code
from map_reduce.pickling.generators import get_state, list_global_generators
from map_reduce.pickling.ownership import PER_WORKER_MODULE, THIS_LIBRARY, is_user_module

CONTAINER_VALUES_MAX = 4096
"""Number of a container's first values that a snapshot records, in addition to its length."""

NAMED_VALUES_MAX = 1 << 22
"""Number of a named container's first values that a checksum covers."""

BUFFER_BYTES = 1 << 16
"""Number of an array's bytes that are copied at a time, and that a checksum covers in any case."""

NAMED_BYTES_MAX = 64 << 20
"""Number of a named array's first bytes that a checksum covers."""

QUICK_DIVISOR, QUICK_COST_MAX = 256, 4000
"""Divisor of the two limits above, and cost limit, for the frequent snapshots of the order check.

With these, a snapshot of a table with a million entries or of 100,000 rows takes about 2 ms.
"""

COST_MAX = 30_000
"""Cost at which a snapshot stops following the contents of containers. A recorded value costs 1."""

OBJECT_COST = 30
"""Cost of inspecting an object, in addition to its values."""

SETTINGS_MAX = 50
"""Maximum length of a dict that counts as settings. A table could contain any seed by chance."""

PAUSE_FACTOR = 20
"""Minimum time between two comparisons, as a multiple of the first one's duration."""

_SCALAR_IDS = frozenset(map(id, (NoneType, bool, int, float, complex, str, bytes)))
"""The ids of the scalar types. Hashing a class could run the code of its metaclass."""

_CONTAINERS = (dict, set, list, deque, tuple)

_DELEGATES: dict[Any, tuple[str, ...]] = {
    MethodType: ("__func__", "__self__"),
    BuiltinMethodType: ("__self__",),
    MethodWrapperType: ("__self__",),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    property: ("fget", "fset"),
}
"""The attributes that hold the objects to which a built-in wrapper delegates."""

_RANDOM_GENERATORS = (
    ("random", "Random"),
    ("numpy.random._generator", "Generator"),
    ("numpy.random.mtrand", "RandomState"),
)

_CONSTRUCTORS = ("__new__", "__init__", "__post_init__")

_PLAIN_MODULES = ("types", "collections", "queue")
"""The standard modules whose classes only hold the user's data."""

_get_mro = vars(type)["__mro__"].__get__
_get_class_variables = vars(type)["__dict__"].__get__


class StateWatch:
    """Compares the steps' data with a snapshot. Create the watch before the steps' first call."""

    def __init__(self, steps: tuple[object, ...]) -> None:
        self._steps = steps
        self._first = Snapshot(steps)
        self._has_state = self._first.is_incomplete
        self._next_check_s = 0.0

    def has_state(self, *, is_exact: bool = False) -> bool:
        """Return whether the steps have changed their data, or have data that cannot be compared.

        This is safe to call while another thread runs the steps.

        Args:
            is_exact: whether to compare the data even if the last comparison is recent.
        """
        if self._has_state or (time.monotonic() < self._next_check_s and not is_exact):
            return self._has_state
        start_s = time.thread_time()
        if Snapshot(self._steps).differs_from(self._first):
            self._has_state = True
        self._next_check_s = time.monotonic() + PAUSE_FACTOR * (time.thread_time() - start_s)
        return self._has_state

    def can_reach(self, value: object) -> bool:
        """Return whether an object is part of the steps' data."""
        return self._first.contains(value)


class Snapshot:
    """A summary of the objects that some steps can reach.

    An object is *named* if the steps reach it through variables and attributes alone. Named objects
    are inspected first, and regardless of the cost.

    Args:
        per_worker_values: the existing values, by their function. If given, the snapshot is for the
            order check. It then also covers state that does not prevent sharing: these values,
            those of cached functions without parameters, and random generators.

    Attributes:
        is_incomplete: whether some data cannot be compared, such as the position of an iterator.
        can_change: whether a later snapshot could differ.
        names: the globals and attributes that the user's code names.
        generators: each random generator and its state, by id.
        constants: the literals of the user's code, and the scalars in its variables and settings.
    """

    def __init__(
        self, steps: tuple[object, ...], *, per_worker_values: Mapping[Any, Any] | None = None
    ) -> None:
        self.is_incomplete = self.can_change = False
        self.names: set[str] = set()
        self.generators: dict[int, tuple[Any, bytes]] = {}
        self.constants: list[Any] = []
        self._is_for_check = per_worker_values is not None
        self._per_worker_values = {id(key): one for key, one in (per_worker_values or {}).items()}
        self._divisor = QUICK_DIVISOR if self._is_for_check else 1
        self._dict_lengths: dict[int, int] = {}
        # The summaries of containers and instances, and of functions, classes and modules, by id.
        self._data: dict[int, object] = {}
        self._definitions: dict[int, object] = {}
        self._named: deque[Any] = deque(steps)
        self._contents: deque[Any] = deque()
        self._seen: set[int] = set()
        self._cost = 0
        # The values of the attributes that no code has named so far.
        self._unnamed: defaultdict[str, list[Any]] = defaultdict(list)
        try:
            self._inspect_all()
        except RuntimeError:
            # Another thread has resized a container during its iteration.
            self.is_incomplete = True
        self.can_change |= bool(self.is_incomplete or self._data or self.generators)
        if self._is_for_check and "seed" in self.names:
            # These are data too, so that it is a doubt if another step seeds them or draws.
            self._data |= {id(one): get_state(one) for one in list_global_generators().values()}
        self._per_worker_values.clear()
        self._contents.clear()
        self._named.clear()
        self._unnamed.clear()

    def differs_from(self, earlier: Snapshot) -> bool:
        """Return whether the data has changed, or cannot be compared."""
        return self.is_incomplete or self.has_other_data(earlier)

    def has_other_data(self, earlier: Snapshot) -> bool:
        """Return whether a change is visible. An import that adds only code is not a change."""
        old = earlier._definitions.items()
        return self._data != earlier._data or any(self._definitions.get(k) != v for k, v in old)

    def has_longer_dict(self, earlier: Snapshot) -> bool:
        """Return whether a dict has gained entries, as a memo does."""
        old = earlier._dict_lengths
        return any(length > old.get(key, 0) for key, length in self._dict_lengths.items())

    def contains(self, value: object) -> bool:
        return id(value) in self._seen

    def _inspect_all(self) -> None:
        cost_max = QUICK_COST_MAX if self._is_for_check else COST_MAX
        while self._named or (self._contents and self._cost < cost_max):
            is_named = bool(self._named)
            value = (self._named if is_named else self._contents).popleft()
            if id(type(value)) in _SCALAR_IDS:
                if is_named:
                    self.constants.append(value)
            elif id(value) not in self._seen:
                self._seen.add(id(value))
                self._cost += OBJECT_COST
                self._inspect(value, is_named)

    def _inspect(self, value: Any, is_named: bool) -> None:
        kind = type(value)
        module = _get_module_name(kind)
        if kind is FunctionType:
            self._inspect_function(value)
        elif issubclass(kind, type):
            if _is_user_class(value):
                self._add_names(_CONSTRUCTORS)
                self._inspect_class(value)
        elif kind is ModuleType:
            if _is_user_module_name(vars(value).get("__name__")):
                self._inspect_namespace(value, vars(value))
        elif module.partition(".")[0] == THIS_LIBRARY:
            self._follow_library_object(value)
        elif kind is partial:
            self._named += (value.func, *value.args, *value.keywords.values())
        elif module == "functools":
            self._named.append(wrapped := _read_attributes(value).get("__wrapped__"))
            is_getter = type(wrapped) is FunctionType and not wrapped.__code__.co_argcount
            if is_getter and self._is_for_check:
                self._follow_cached_value(value)
        elif module == "builtins" and kind in _DELEGATES:
            self._named += (getattr(value, name) for name in _DELEGATES[kind])
        elif module in ("builtins", "itertools") and "__next__" in _get_class_variables(kind):
            self.is_incomplete = True
        elif (module, _get_name(kind)) in _RANDOM_GENERATORS:
            if self._is_for_check and is_named:
                self.generators[id(value)] = value, get_state(value)
        elif kind is bytearray or kind is array or _is_mutable_numpy_array(value):
            self._cost += min(sys.getsizeof(value), BUFFER_BYTES) // 64
            bytes_max = NAMED_BYTES_MAX // self._divisor if is_named else BUFFER_BYTES
            self._data[id(value)] = _summarize_array(value, bytes_max)
        else:
            self._inspect_data(value, is_named)

    def _follow_cached_value(self, function: object) -> None:
        """Follow the value of a cached function without parameters, which acts like a global."""
        self.can_change = True
        for held in gc.get_referents(function):
            if type(held) is not dict:
                self._named.append(held)
            elif () in held:
                self._named.append(held[()])

    def _inspect_function(self, function: FunctionType) -> None:
        self._follow_attributes(vars(function))
        namespace = function.__globals__
        # An installed decorator copies ``__module__``, so only the globals identify the owner.
        if not _is_user_module_name(namespace.get("__name__", function.__module__)):
            return
        codes = [*inner_code(function.__code__)]
        names = [name for code in codes for name in code.co_names]
        self._add_names(names)
        self.can_change |= any(map(can_store_outside, codes))
        variables = [namespace[name] for name in names if name in namespace]
        # Unlike cell_contents, this does not raise if a cell is empty.
        variables += gc.get_referents(*(function.__closure__ or ()))
        variables += function.__defaults__ or ()
        variables += (function.__kwdefaults__ or {}).values()
        self._named += variables
        self._definitions[id(function)] = _summarize([*variables, *vars(function).values()])
        package = namespace.get("__package__") or ""
        for code in codes:
            self.constants += code.co_consts
            for statement in find_imports(code):
                self._named += map(sys.modules.get, statement.modules(package))

    def _inspect_class(self, kind: type) -> None:
        for base in _get_mro(kind):
            if id(base) not in self._definitions and _is_user_class(base):
                self._inspect_namespace(base, _get_class_variables(base))

    def _inspect_namespace(self, owner: object, namespace: Mapping[str, Any]) -> None:
        variables = dict(namespace)
        self._follow_attributes(variables)
        # Python itself adds special names and submodules, for example when it pickles or imports.
        own = [
            value
            for name, value in variables.items()
            if not _is_special(name) and type(value) is not ModuleType
        ]
        self._definitions[id(owner)] = _summarize(own)

    def _follow_library_object(self, value: object) -> None:
        """Follow the fields of a step or wrapper, except for the library's own containers."""
        if _get_module_name(type(value)) == PER_WORKER_MODULE:
            self.can_change = True
            self._named.append(self._per_worker_values.get(id(value)))
        fields = [*gc.get_referents(value), *_read_attributes(value).values()]
        for field in fields[:CONTAINER_VALUES_MAX]:
            if type(field) is tuple:
                self._follow_library_object(field)
            elif callable(field) or _get_module_name(type(field)).startswith(f"{THIS_LIBRARY}."):
                self._named.append(field)

    def _inspect_data(self, value: Any, is_named: bool) -> None:
        """Record the contents of a container, and the attributes of an instance."""
        kind = type(value)
        length = checksum = 0
        values: list[Any] = []
        base: Any = next((one for one in _CONTAINERS if issubclass(kind, one)), None)
        if base is not None:
            length, values = _read_container(value, base)
        if is_named and length > CONTAINER_VALUES_MAX and base is not tuple:
            checksum = _sum_ids(value, base, NAMED_VALUES_MAX // self._divisor)
        if base is dict:
            self._dict_lengths[id(value)] = length
        if kind is defaultdict:
            self._named.append(value.default_factory)
        if _is_user_class(kind) or _get_module_name(kind) in _PLAIN_MODULES:
            attributes = _read_attributes(value)
            values += attributes.values()
            self._inspect_class(kind)
            if is_named:
                self._follow_attributes(attributes)
        elif base is None:
            return
        self._cost += len(values)
        summary = _summarize(values)
        if summary is not values:
            self._contents += values
        if is_named and base is dict and length <= SETTINGS_MAX:
            self.constants += filter(lambda one: id(type(one)) in _SCALAR_IDS, values)
        # A tuple cannot change, so one that an import has added is not state.
        records = self._definitions if kind is tuple else self._data
        records[id(value)] = length, summary, checksum

    def _follow_attributes(self, attributes: Mapping[str, Any]) -> None:
        """Follow each attribute as soon as some code names it, and special methods in any case."""
        for name, value in attributes.items():
            if type(name) is not str:
                continue
            is_implicit = _is_special(name) and name not in _CONSTRUCTORS and callable(value)
            if is_implicit or name in self.names:
                self._named.append(value)
            else:
                self._unnamed[name].append(value)

    def _add_names(self, names: Iterable[str]) -> None:
        for name in names:
            self.names.add(name)
            self._named += self._unnamed.pop(name, ())


def _summarize(values: list[Any]) -> list[Any]:
    """Return the values with an id in place of each object, or the same list if all are scalars."""
    if _SCALAR_IDS.issuperset(map(id, map(type, values))):
        return values
    return [value if id(type(value)) in _SCALAR_IDS else id(value) for value in values]


def _read_container(container: Any, base: Any) -> tuple[int, list[Any]]:
    """Return the length and the first values of a container that has the built-in type ``base``."""
    length = base.__len__(container)
    if base is not dict:
        return length, [*islice(base.__iter__(container), CONTAINER_VALUES_MAX)]
    values = [*islice(dict.values(container), CONTAINER_VALUES_MAX)]
    # The first key changes if a dict of constant size evicts its oldest entry.
    return length, [*values, *islice(dict.keys(container), 1)]


def _sum_ids(container: Any, base: Any, count: int) -> int:
    """Return a checksum that changes if a value of the container is replaced."""
    values = dict.values(container) if base is dict else base.__iter__(container)
    return sum(map(id, islice(values, count)))


def _is_mutable_numpy_array(value: Any) -> bool:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    return is_array and value.flags.writeable and not value.dtype.hasobject


def _summarize_array(value: Any, bytes_max: int) -> tuple[int, int]:
    """Return an array's length, and a checksum of its first bytes."""
    item_bytes = getattr(value, "itemsize", 1) or 1
    is_numpy = type(value) not in (bytearray, array)
    if is_numpy:
        value = value.ravel("K") if value.flags.forc else value.flat
    length = len(value)
    step = max(1, BUFFER_BYTES // item_bytes)
    checksum = 0
    for start in range(0, min(length, bytes_max // item_bytes), step):
        # The values are copied, because a view would prevent the steps from resizing the array.
        chunk = value[start : start + step]
        checksum = zlib.crc32(chunk.tobytes() if is_numpy else chunk, checksum)
    return length, checksum


def _read_attributes(instance: object) -> dict[str, Any]:
    """Return an instance's attributes and slots, except for the values of cached properties."""
    attributes: dict[str, Any] = {}
    cached = []
    for base in _get_mro(type(instance))[:-1]:
        variables = _get_class_variables(base)
        for name, member in variables.items():
            kind = type(member)
            is_slot = kind is MemberDescriptorType
            if name == "__dict__" and (is_slot or kind is GetSetDescriptorType):
                attributes.update(dict.items(member.__get__(instance)))
            elif is_slot and "__slots__" in variables:
                attributes[name] = _read_slot(member, instance)
            elif kind is cached_property:
                cached.append(name)
    for name in cached:
        attributes.pop(name, None)
    return attributes


def _read_slot(slot: Any, instance: object) -> Any:
    try:
        return slot.__get__(instance)
    except AttributeError:
        # The slot has no value yet.
        return None


def _is_special(name: object) -> bool:
    return type(name) is str and name.startswith("__") and name.endswith("__")


def _get_module_name(kind: type) -> str:
    name = vars(type)["__module__"].__get__(kind)
    return name if type(name) is str else ""


def _get_name(kind: type) -> str:
    name: str = vars(type)["__name__"].__get__(kind)
    return name


def _is_user_class(kind: type) -> bool:
    return _is_user_module_name(_get_module_name(kind))


def _is_user_module_name(name: object) -> bool:
    """Return whether a module is the user's. If it is not loaded, its code was sent by value."""
    if type(name) is not str:
        return False
    module = sys.modules.get(name)
    return module is None or (type(module) is ModuleType and _is_user_module(module))


_is_user_module = cache(is_user_module)
