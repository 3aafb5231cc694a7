"""Send what a script has changed in installed packages, and its settings, to its workers.

A *change* is one of four things: a plain value (a number, a text, True, None); ``bytes``, the
pickle of any other object; for an object that does not pickle as a whole, a dict with the changes
of those attributes that do; or :data:`DELETED`. So of a cache with a lock, the entries are sent,
and the lock is the one that the import has made.

The script cannot know whether something has changed, so it sends every place that its code can set.
Here, an object whose pickle is equal, byte by byte, stays. Other objects are changed in place if
possible, because functions, classes and other modules can refer to them, too.
"""

from __future__ import annotations

import copyreg
import importlib
import io
import pickle
import sys
import types
import warnings
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from typing import Any

from map_reduce.errors import FunctionError
from map_reduce.pickling import PROTOCOL
from map_reduce.pickling.rebuild import HERE
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    from map_reduce.pickling import pickler
else:
    pickler = Late("map_reduce.pickling.pickler")


PLAIN = frozenset((int, float, complex, str, bool, type(None)))
_DEFINED_IN_PYTHON = 1 << 9  # Py_TPFLAGS_HEAPTYPE; this excludes functions
DELETED = b""

DEPTH_MAX = 4
"""Greatest depth at which attributes of attributes are sent one by one."""


def change_of(value: Any, pickled: Callable[[Any], bytes], owners: tuple[Any, ...] = ()) -> Any:
    """Return the change for a value; NotImplemented if no part of it can be sent.

    Args:
        owners: the objects whose attributes led here. If an attribute refers back to one of them,
            it does so after the import, too.

    Raises:
        FunctionError: ``pickled`` found it too large.
    """
    if type(value) in PLAIN:
        return value
    try:
        return pickled(value)
    except (MemoryError, FunctionError):
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        if len(owners) == DEPTH_MAX or not has_plain_state(value):
            return NotImplemented
    owners = *owners, value
    parts = {
        name: change_of(part, pickled, owners)
        for name, part in [*vars(value).items()]
        if not any(part is owner for owner in owners)
    }
    return {name: part for name, part in parts.items() if part is not NotImplemented}


def has_plain_state(value: Any) -> bool:
    """Whether an object consists only of its attributes."""
    kind = type(value)
    own = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__")
    return (
        kind.__flags__ & _DEFINED_IN_PYTHON != 0
        and not isinstance(value, type)
        and hasattr(value, "__dict__")
        and all(getattr(kind, name, None) is getattr(object, name, None) for name in own)
        and not issubclass(kind, list | dict | set | tuple | BaseException)
    )


def apply(owner: Any, changes: Mapping[str, Any]) -> None:
    """Apply the changes to the attributes of a module, a class or an object."""
    for name, change in changes.items():
        there = getattr(owner, name, NotImplemented)
        if change == DELETED:
            if there is not NotImplemented:
                delattr(owner, name)
            continue
        if isinstance(change, dict) and (there is None or there is NotImplemented):
            warnings.warn(
                f"{getattr(owner, '__name__', type(owner).__name__)}.{name} is not as the script "
                "has set it, because its value cannot be pickled",
                stacklevel=2,
            )
        value = _changed(there, change)
        if value is not there:
            if isinstance(owner, types.ModuleType):
                HERE.replaced.setdefault((owner.__name__, name), there)
            setattr(owner, name, value)


def _changed(there: Any, change: Any) -> Any:
    """Return the value that replaces ``there``."""
    if isinstance(change, dict):
        if hasattr(there, "__dict__") or hasattr(there, "__slots__"):
            apply(there, change)
        return there
    if not isinstance(change, bytes):
        same = type(there) is type(change) and there == change
        return there if same else change
    if there is not NotImplemented and _pickles_to(there, change):
        return there
    return _in_place(there, pickle.loads(change))


def _in_place(there: Any, value: Any) -> Any:
    """Return ``there`` with the contents of ``value``, or ``value`` if that is impossible."""
    if type(there) is not type(value) or there is value:
        return value
    if type(there) in (list, bytearray):
        there[:] = value
    elif isinstance(there, dict | set | deque) and type(there).__module__ in (
        "builtins",
        "collections",
    ):
        there.clear()
        there.extend(value) if isinstance(there, deque) else there.update(value)
    elif has_plain_state(there) and not copyreg._slotnames(type(there)):  # type: ignore[attr-defined]
        vars(there).clear()
        vars(there).update(vars(value))
    else:
        return value
    return there


class _Different(Exception):
    """A pickle differs from the expected one."""


class _Comparing(io.RawIOBase):
    """A file that accepts only the expected bytes."""

    def __init__(self, expected: bytes) -> None:
        self._left = memoryview(expected)

    def write(self, data: Any) -> int:
        data = memoryview(data).cast("B")  # large arrays come as buffers
        size = len(data)
        if self._left[:size] != data:
            raise _Different
        self._left = self._left[size:]
        return size

    def is_complete(self) -> bool:
        return not self._left


def _pickles_to(value: Any, expected: bytes) -> bool:
    file = _Comparing(expected)
    try:
        pickler.Pickler(file, protocol=PROTOCOL).dump(value)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  the pickles differ, or a user's __reduce__ raises an error
        return False
    return file.is_complete()


# ----------------------------------------------------------------------
# Apply what the script has changed in installed packages (``shipping/modules.py``).
#
# A job may not need a package that its script uses, and importing one can take a second. So a
# package that is not imported yet is changed when that happens.


Action = Callable[[types.ModuleType], object]


def change_installed(changed: Mapping[str, Mapping[str, Any]]) -> None:
    """Apply these changes to the modules of these names."""
    if changed:  # loading a change can need this module, which imports some that are changed
        importlib.import_module("cloudpickle.cloudpickle")
    when_imported({name: partial(_apply, told) for name, told in changed.items()})


def _apply(changed: Mapping[str, Any], module: types.ModuleType) -> None:
    for name, told in changed.items():
        try:
            apply(module, {name: told})
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  it may need a package that only the script has
            warnings.warn(
                f"{module.__name__}.{name} is not as the script has changed it, because this node "
                f"cannot load the change: {type(error).__name__}: {error}",
                stacklevel=2,
            )


def when_imported(actions: Mapping[str, Action]) -> None:
    """Call each action with the module of its name, as soon as this module is imported."""
    later = {name: action for name, action in actions.items() if name not in sys.modules}
    if later:
        sys.meta_path.insert(0, _ActingFinder(later))
    for name, action in actions.items():
        if name not in later:
            action(sys.modules[name])  # it can import others


class _ActingFinder:
    """Lets the other finders find a module, and acts after the import.

    If a package imports the module, that is when the package is complete, because what replaces the
    module's attributes can use the whole package.
    """

    def __init__(self, later: dict[str, Action]) -> None:
        self._later = later
        roots = {name: name.partition(".")[0] for name in later}
        self._awaited = {name if root in sys.modules else root for name, root in roots.items()}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: Any = None
    ) -> ModuleSpec | None:
        if fullname not in self._awaited:
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        finders = (finder for finder in others if hasattr(finder, "find_spec"))
        found = (finder.find_spec(fullname, path, target) for finder in finders)
        spec = next((spec for spec in found if spec is not None), None)
        if spec is not None and spec.loader is not None:
            spec.loader = _ActingLoader(spec.loader, self)  # type: ignore[assignment]
        elif spec is not None:  # a namespace package, which runs no code
            self.complete(fullname)
        return spec

    def complete(self, imported: str) -> None:
        """Act on this module and on those that it has imported."""
        self._awaited.discard(imported)
        for name in [*self._later]:
            if f"{name}.".startswith(f"{imported}."):
                if name in sys.modules:
                    self._later.pop(name)(sys.modules[name])
                else:
                    self._awaited.add(name)


class _ActingLoader:
    """Leaves the work to the module's own loader."""

    def __init__(self, loader: Any, finder: _ActingFinder) -> None:
        self._loader = loader
        self._finder = finder

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)  # for code that only reads the package's files

    def create_module(self, spec: ModuleSpec) -> types.ModuleType | None:
        made: types.ModuleType | None = self._loader.create_module(spec)
        return made

    def exec_module(self, module: types.ModuleType) -> None:
        module.__loader__ = self._loader
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._finder.complete(module.__name__)
