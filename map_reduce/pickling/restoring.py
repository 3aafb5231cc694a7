"""Restores the script's state in the user modules that a worker has imported.

The state is an object graph (``state.py``), which is restored in two phases:

1. Each node is *paired* with the object that the import created at the same location. No object is
   paired twice, so a variable that the script has rebound does not modify its old value.
2. Paired objects are updated in place, because installed packages can refer to them too. All other
   objects are created from scratch.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import importlib
import io
import marshal
import os
import pickle
import sys
import types
from collections import defaultdict, deque
from collections.abc import Collection, Iterable
from typing import Any

from map_reduce.pickling import (
    buffers,
    cloudpickle_internals,
    markers,
    objects,
    ownership,
    state,
    unsent,
)
from map_reduce.pickling.changes import has_plain_state
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.lazy_imports import LAZY_IMPORT
from map_reduce.pickling.markers import ATOMS
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.state import KEEP, ArrayPiece, ChunkReference, ModulesState, ObjectNode

_ABSENT: Any = object()
_NESTING_MAX = 20
"""Maximum depth to which nested objects are restored immediately.

An object must be restored immediately if a dict key or a pickle depends on its contents.
"""
_THREADING_PACKAGES = frozenset(("threading", "queue", "logging", "concurrent", "multiprocessing"))
"""Packages whose objects are never updated in place, because a thread might be using them."""


class Restorer:
    """Recreates the objects in a ``ModulesState`` graph, reusing imported objects where
    possible."""

    def __init__(self, modules_state: ModulesState) -> None:
        self._nodes = modules_state.nodes
        self._pieces = modules_state.pieces
        self._objects: dict[int, Any] = {}
        self._paired: dict[int, Any] = {}
        # object id -> node number, or location in a pickled chunk
        self._known: dict[int, int | ChunkReference] = {}
        self._unfilled: dict[int, None] = {}
        self._loaded: dict[int, dict[int, Any]] = {}
        self._chunk_nodes = {node.piece: number for number, node in enumerate(modules_state.nodes)}
        self._installed = state.InstalledGlobals({})

    def restore(self, kept: Collection[str] = ()) -> None:
        """Apply the state to all imported user modules, except those named in ``kept``."""
        self._installed = state.InstalledGlobals(sys.modules)
        self._keep_modules(kept)
        self._pair_modules(sys.modules)
        self._fill_all()
        # Drop the references to the imported objects, so that the replaced ones are freed.
        for number in self._objects:
            self._paired.pop(number, None)

    def import_again(self, names: Iterable[str], kept: Collection[str]) -> None:
        """Import modules, and undo their side effects on the modules in ``kept``.

        The state of those modules was captured after the script ran the same imports. So a list of
        plugins, for example, is already complete.
        """
        self._pair_modules(kept)
        saved = [
            (node.form, value, state.get_entries(node.form, value))
            for number, value in self._objects.items()
            if (node := self._nodes[number]).form <= state.COLLECTION and not node.is_installed
        ]
        variables = os.environ.copy()
        for name in names:
            importlib.import_module(name)
        os.environ.update(variables)
        for form, value, entries in saved:
            # Keep imported values that the script could not send, such as connections.
            imported = dict(state.get_entries(form, value))
            for index, (key, former) in enumerate(entries):
                if type(former) is unsent.UnsentValue:
                    entries[index] = key, imported.get(key, former)
            _update(form, value, entries)

    def _pair_modules(self, names: Collection[str]) -> list[int]:
        numbers = [
            number
            for number, node in enumerate(self._nodes)
            if node.form == state.MODULE and node.detail in names
        ]
        self._match_objects(
            ((number,), sys.modules[self._nodes[number].detail]) for number in numbers
        )
        return numbers

    def _keep_modules(self, names: Collection[str]) -> None:
        """Reuse the objects of the named modules without updating them.

        Only values that an earlier bundle omitted, because its functions did not need them, are
        filled in.
        """
        numbers = self._pair_modules(names)
        self._unfilled.clear()
        for number in numbers:
            namespace = vars(self._objects[number])
            for name, part in self._nodes[number].parts:
                if type(namespace.get(name)) is unsent.UnsentValue:
                    namespace[name] = self._get_value(part)

    def shared(self, reference: int | ChunkReference) -> Any:
        """Return a fully restored object that the job's functions share with the user's modules."""
        value = self.resolve(reference)
        self._fill_all()
        return value

    def _fill_all(self) -> None:
        while self._unfilled:
            self._fill(next(reversed(self._unfilled)))

    def _match_objects(self, roots: Iterable[tuple[Any, Any]]) -> None:
        todo = deque(roots)
        while todo:
            part, current = todo.popleft()
            if type(part) is not tuple or part == KEEP or current is _ABSENT:
                continue
            (number,) = part
            node = self._nodes[number]
            if type(current) is LAZY_IMPORT and node.form != state.NAMED:
                try:
                    current = current.resolve()
                except ImportError:
                    # The script has bound the name to something else.
                    continue
            if (
                number in self._paired
                or number in self._objects
                or not self._can_reuse(node, current)
            ):
                continue
            self._paired[number] = current
            if node.form <= state.COLLECTION or node.form == state.MARKER:
                self._adopt(number, current)
            if node.form == state.FUNCTION:
                # Claim the closure cells immediately, so that no other function is paired with
                # them.
                for key, cell in node.parts:
                    if type(key) is int and cell[0] not in self._objects:
                        self._paired[cell[0]] = current.__closure__[key]
                        self._adopt(cell[0], current.__closure__[key])
                        todo += self._children(self._nodes[cell[0]], current.__closure__[key])
            todo += self._children(node, current)

    def _children(self, node: ObjectNode, current: Any) -> Iterable[tuple[Any, Any]]:
        """Pair each child of a node with the object at the same key in ``current``."""
        if not node.parts:
            return ()
        entries = state.get_entries(node.form, current)
        by_key = {key: value for key, value in entries if type(key) in ATOMS}
        others = (value for key, value in entries if type(key) not in ATOMS)
        return [
            (part, next(others, _ABSENT) if type(key) is tuple else by_key.get(key, _ABSENT))
            for key, part in node.parts
        ]

    def _can_reuse(self, node: ObjectNode, current: Any) -> bool:
        """Return whether an existing object can be reused for a node of the state graph."""
        form = node.form
        kind = type(current)
        if id(current) in self._known:
            return False
        if node.token is not None and markers.find(node.token) is not None:
            return markers.find(node.token) is current
        if form == state.UNSENT:
            return bool(unsent.fingerprint(current) == node.detail[0])
        if form in (state.MODULE, state.PICKLED):
            return current is not None
        if form == state.CLASS:
            return issubclass(kind, type) and _qualified_name(current) == node.detail[0]
        if form == state.FUNCTION:
            return kind is types.FunctionType and self._is_same_function(node, current)
        if form == state.DISPATCHER:
            from map_reduce.pickling import introspection

            return (
                kind is types.FunctionType
                and introspection.dispatch_implementations(current) is not None
            )
        if form == state.COMPOSED:
            return bool(_qualified_name(kind) == node.detail)
        if self._installed.find(current) and not node.is_installed:
            return False
        if form == state.MARKER:
            return kind is object and markers.get_token(current) is None
        if form in (state.INSTANCE, state.MAPPING, state.COLLECTION):
            limit = current.maxlen if kind is deque else None
            is_member = issubclass(kind, enum.Enum)
            return bool(
                (_qualified_name(kind), current._name_ if is_member else limit) == node.detail[:2]
            )
        return False

    def _is_same_function(self, node: ObjectNode, current: types.FunctionType) -> bool:
        module, code = node.detail
        if current.__globals__.get("__name__") != module or current.__code__ != marshal.loads(code):
            return False
        cells = [part[0] for key, part in node.parts if type(key) is int]
        return all(
            self._objects.get(number, cell) is cell and self._known.get(id(cell), number) == number
            for number, cell in zip(cells, current.__closure__ or (), strict=True)
        )

    def _adopt(self, number: int, value: Any) -> None:
        node = self._nodes[number]
        self._objects[number] = value
        if type(value) is unsent.UnsentValue:
            return
        if node.form <= state.COLLECTION or node.form == state.MARKER:
            self._known[id(value)] = number
        if node.form <= state.COLLECTION:
            self._unfilled[number] = None
        if node.token is not None:
            markers.register(value, node.token)
        if node.form == state.CLASS and node.detail[1] is not None and PROCESS.is_worker:
            cloudpickle_internals.find_or_track(node.detail[1], value)
            PROCESS.filled.add(value)

    def _get_value(self, part: Any) -> Any:
        """Return the object for a value in the state graph, creating the object if necessary.

        ``part`` is either a reference to a node or a literal value. The returned object's contents
        might not be set yet.
        """
        if type(part) is not tuple:
            return part
        (number,) = part
        if number not in self._objects:
            node = self._nodes[number]
            try:
                value = self._make(number, node)
            except MemoryError:
                raise
            except Exception as error:  # noqa: BLE001  a user's __setstate__ can raise anything
                value = _make_placeholder(node, error)
            self._adopt(number, value)
        return self._objects[number]

    def _get_populated_value(self, part: Any, levels: int = _NESTING_MAX) -> Any:
        """Like :meth:`_get_value`, but also restore the contents, up to ``levels`` deep."""
        value = self._get_value(part)
        is_data = type(part) is tuple and self._nodes[part[0]].form >= state.INSTANCE
        if is_data and levels and part[0] in self._unfilled:
            self._fill(part[0], levels - 1)
            # If the contents could not be restored, a placeholder has replaced the object.
            value = self._get_value(part)
        return value

    def _make(self, number: int, node: ObjectNode) -> Any:
        form = node.form
        current = self._paired.get(number, _ABSENT)
        if form == state.MODULE:
            return importlib.import_module(node.detail)
        if form == state.NAMED:
            return _find(*node.detail)
        if form == state.MARKER:
            return markers.load_object(str(node.token))
        if form == state.CELL:
            return types.CellType()
        if form == state.UNSENT:
            return unsent.UnsentValue(node.name, node.detail[1]) if current is _ABSENT else current
        if form == state.PICKLED:
            return self._unpickle(node, current)
        if form == state.CLASS:
            return _find(*node.detail[0]) if node.piece is None else self._load(node.piece)
        if form == state.FUNCTION:
            module, code = node.detail
            cells = tuple(self._get_value(part) for key, part in node.parts if type(key) is int)
            namespace = vars(importlib.import_module(module))
            return types.FunctionType(marshal.loads(code), namespace, None, None, cells)
        if form == state.DISPATCHER:
            return functools.singledispatch(self._get_value(dict(node.parts)["__wrapped__"]))
        if form == state.COMPOSED:
            return self._make_composite(node, current)
        return self._make_empty(node)

    def _make_composite(self, node: ObjectNode, current: Any) -> Any:
        parts = [self._get_populated_value(part) for _, part in node.parts]
        if current is not _ABSENT:
            present = [value for _, value in state.get_entries(node.form, current)]
            if len(present) == len(parts) and all(map(_is_same, present, parts)):
                return current
        kind = next(
            candidate
            for candidate in state.COMPOSITIONS
            if _qualified_name(candidate) == node.detail
        )
        return state.COMPOSITIONS[kind][1](*parts)

    def _make_empty(self, node: ObjectNode) -> Any:
        _, variant, kind_part, _, unsent_reason = node.detail
        if unsent_reason:
            return unsent.UnsentValue(node.name, unsent_reason)
        if node.token is not None and (known := markers.find(node.token)) is not None:
            return known
        kind = self._get_value(kind_part)
        if kind is deque:
            return deque(maxlen=variant)
        if issubclass(kind, enum.Enum):
            return kind[variant]
        return objects.builtin_base(kind).__new__(kind) if node.form == state.INSTANCE else kind()

    def _unpickle(self, node: ObjectNode, current: Any) -> Any:
        assert node.piece is not None
        is_free = current is not _ABSENT and id(current) not in self._known
        if is_free and self._is_unchanged(node.piece, current, is_contents=False):
            return current
        value = self._load(node.piece)
        is_free = is_free and (node.is_installed or not self._installed.find(current))
        if (
            is_free
            and node.detail
            and _can_update_in_place(current, value)
            and 0 in self._loaded[node.piece]
        ):
            # Share the dict instead of copying it, because its values can refer to the unpickled
            # object.
            current.__dict__ = vars(value)
            self._loaded[node.piece][0] = value = current
            self._known[id(current)] = node.piece, 0
        return value

    def _is_unchanged(self, number: int, current: Any, *, is_contents: bool) -> bool:
        """Return whether ``current`` pickles to the same bytes as a chunk, and reuse it if so."""
        piece = self._pieces[number]
        file = state.ChunkDigestFile(0, piece.size)
        references = state.ReferenceTracker(self._known)
        writer: pickle.Pickler
        out_of_band: list[memoryview] = []
        if isinstance(piece, ArrayPiece):
            if piece.replaces_import:
                return False
            from map_reduce.pickling import arrays

            writer = arrays.ArrayPickler(file)
            out_of_band = writer.buffers
        else:
            from map_reduce.pickling import pickler

            writer = state.TreePickler(file) if piece.is_tree else pickler.Pickler(file, PROTOCOL)
        if not isinstance(writer, state.TreePickler):
            writer.is_for_code = True
            if not (is_contents and state.is_flat(current)):
                writer.persistent_id = references.persistent_id  # type: ignore[method-assign]
        try:
            writer.dump(current)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  the pickle is too large, or a user's __reduce__ failed
            return False
        file.add_buffers(out_of_band)
        if file.hash.digest() != piece.digest:
            return False
        self._register_loaded_objects(number, dict(enumerate(references.contained.values())))
        return True

    def _load(self, number: int) -> Any:
        piece = self._pieces[number]
        if piece.data is None:
            raise ValueError(
                "it is large, no function refers to it, and importing its module on this node "
                "gives a different value"
            )
        numbers = piece.buffers if isinstance(piece, ArrayPiece) else ()
        reader = _ChunkUnpickler(piece.data, buffers.get_buffers(numbers), self)
        value = reader.load()
        self._register_loaded_objects(number, reader.load())
        return value

    def _register_loaded_objects(self, number: int, contained: dict[int, Any]) -> None:
        self._loaded[number] = contained
        self._known.update((id(value), (number, index)) for index, value in contained.items())

    def resolve(self, reference: int | ChunkReference) -> Any:
        if isinstance(reference, int):
            value = self._get_populated_value((reference,))
        else:
            piece, index = reference
            if piece not in self._loaded:
                self._get_populated_value((self._chunk_nodes[piece],))
            if piece not in self._loaded:
                self._load(piece)
            value = self._loaded[piece][index]
        return value

    def _fill(self, number: int, levels: int = 0) -> None:
        del self._unfilled[number]
        node = self._nodes[number]
        target = self._objects[number]
        if not PROCESS.is_worker and node.form in (state.MODULE, state.CLASS):
            return
        try:
            if node.piece is None or node.form == state.CLASS:
                entries = self._entries(node, target, levels)
            else:
                present = state.get_contents(node.form, target)
                if self._is_unchanged(node.piece, present, is_contents=True):
                    return
                keys, values = self._load(node.piece)
                entries = zip(keys or range(len(values)), values, strict=True)
            if type(target) is defaultdict:
                target.default_factory = self._get_value(node.detail[3])
            _update(node.form, target, entries)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  a user's __hash__ can raise anything
            self._replace(number, _make_placeholder(node, error))

    def _entries(self, node: ObjectNode, target: Any, levels: int) -> Iterable[tuple[Any, Any]]:
        """Return the (key, value) entries that ``target`` should have after it is restored."""
        present = {k: v for k, v in state.get_entries(node.form, target) if type(k) in ATOMS}
        entries = []
        for key, part in node.parts:
            value = _ABSENT if part == KEEP else self._get_populated_value(part, levels)
            if value is _ABSENT or self._keeps_imported_value(part, value):
                value = present.get(key, _ABSENT)
            if value is not _ABSENT:
                entries.append((self._get_populated_value(key), value))
        return entries

    def _keeps_imported_value(self, part: Any, value: Any) -> bool:
        """Return whether to keep the imported value instead of an ``UnsentValue`` placeholder."""
        if type(value) is not unsent.UnsentValue:
            return False
        node = self._nodes[part[0]]
        return bool(node.detail[2]) if node.form == state.UNSENT else node.form == state.NAMED

    def _replace(self, number: int, placeholder: Any) -> None:
        """Replace every reference to an object that could not be restored with a placeholder."""
        self._objects[number] = placeholder
        for holder, node in enumerate(self._nodes):
            if any(part == (number,) for _, part in node.parts) and holder in self._objects:
                if node.form > state.COLLECTION:
                    self._replace(holder, placeholder)
                elif type(self._objects[holder]) is not unsent.UnsentValue:
                    self._unfilled[holder] = None


class _ChunkUnpickler(pickle.Unpickler):
    def __init__(self, data: bytes, own_buffers: list[memoryview], restorer: Restorer) -> None:
        super().__init__(io.BytesIO(data), buffers=own_buffers)
        self._restorer = restorer

    def persistent_load(self, reference: int | str) -> Any:
        if isinstance(reference, int):
            return self._restorer.resolve(reference)
        piece, _, index = reference.partition(".")
        return self._restorer.resolve((int(piece), int(index)))


def _update(form: int, target: Any, entries: Iterable[tuple[Any, Any]]) -> None:
    """Update ``target`` in place so that it has exactly the given entries."""
    if form == state.MAPPING:
        wanted = dict(entries)
        target.clear()
        target.update(wanted)
    elif form == state.COLLECTION:
        target.clear()
        (target.update if type(target) is set else target.extend)(value for _, value in entries)
    else:
        wanted = dict(entries)
        present = dict(state.get_entries(form, target))
        for key in present.keys() - wanted.keys():
            _delete(form, target, key, present[key])
        for key, value in wanted.items():
            if not _is_same(present.get(key, _ABSENT), value):
                _set(form, target, key, value)


def _set(form: int, target: Any, key: Any, value: Any) -> None:
    if form == state.CELL:
        target.cell_contents = value
    elif form == state.CLASS:
        type.__setattr__(target, key, value)
    elif form == state.DISPATCHER and type(key) is not str:
        target.register(key, value)
    elif form == state.FUNCTION:
        setattr(target, key, value)
    elif form == state.INSTANCE and key in copyreg._slotnames(type(target)):  # type: ignore[attr-defined]
        object.__setattr__(target, key, value)
    else:
        object.__getattribute__(target, "__dict__")[key] = value


def _delete(form: int, target: Any, key: Any, value: Any) -> None:
    if form == state.CELL:
        del target.cell_contents
    elif form == state.CLASS:
        is_implicit = key.startswith("__") and type(value) is not types.FunctionType
        if not is_implicit and not ownership.find_customizing_packages(target):
            type.__delattr__(target, key)
    elif form == state.MODULE:
        # Keep the attributes that the import system has added for submodules.
        if sys.modules.get(f"{target.__name__}.{key}") is not value or value is None:
            del vars(target)[key]
    elif form == state.INSTANCE and key in copyreg._slotnames(type(target)):  # type: ignore[attr-defined]
        object.__delattr__(target, key)
    elif type(key) is str:
        del object.__getattribute__(target, "__dict__")[key]


def _is_same(first: Any, second: Any) -> bool:
    kind = type(first)
    if kind is not type(second) or kind not in ATOMS:
        return first is second
    return repr(first) == repr(second) if kind in (float, complex) else bool(first == second)


def _can_update_in_place(current: Any, value: Any) -> bool:
    kind = type(current)
    has_setter = any("__setattr__" in vars(base) for base in kind.__mro__[:-1])
    return (
        kind is type(value)
        and current is not value
        and kind.__module__.partition(".")[0] not in _THREADING_PACKAGES
        and has_plain_state(current)
        and not has_setter
        and not hasattr(kind, "__del__")
        and not copyreg._slotnames(kind)  # type: ignore[attr-defined]
    )


def _qualified_name(kind: Any) -> tuple[str, str]:
    return kind.__module__, kind.__qualname__


def _find(module: str, name: str) -> Any:
    return functools.reduce(getattr, filter(None, name.split(".")), importlib.import_module(module))


def _make_placeholder(node: ObjectNode, error: Exception) -> Any:
    return unsent.UnsentValue(node.name, f"{type(error).__name__}: {error}")
