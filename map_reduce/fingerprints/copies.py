"""Lets the script digest an item in the form in which it arrives in a worker.

The keys of stored answers are the digests that workers have computed, and pickling changes both
parts of a digest:

- The contents. A copy lacks what ``__getstate__`` leaves out, no global variable names it, and an
  array can have another layout. :func:`copy_item` makes such a copy for every item.
- The classes that are sent by value. They are made anew, with their attributes in another order.
  :func:`digest_copied_parts` makes such classes beside the script's own, and then discards them.
"""

from __future__ import annotations

import functools
import io
import logging
import pickle
import types
from collections.abc import Mapping
from typing import Any

from map_reduce.fingerprints.fingerprint import ITEMS_PART, complete_parts
from map_reduce.fingerprints.tokens import TokenList, needs_identity
from map_reduce.fingerprints.walk import UNKNOWN_PART, ContentWalk, Walk
from map_reduce.pickling import markers, objects, rebuild
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_class
from map_reduce.pickling.pickler import Pickler, dump_bytes
from map_reduce.shipping.items import is_class_factory

log = logging.getLogger(__name__)

_DEFINITIONS = (type, types.FunctionType, types.ModuleType)


def copy_item(values: list[Any], *, keeps_markers: bool = False) -> tuple[list[Any], bool]:
    """Return an unpickled copy that has the same classes and functions, and whether markers were
    copied too. If there can be no copy, return the values: sending them reports the error.

    Args:
        keeps_markers: whether all registered instances stay the same objects.
    """
    file = io.BytesIO()
    pickler = _ContentPickler(file)
    pickler.keeps_markers = keeps_markers
    try:
        pickler.dump(values)
        file.seek(0)
        unpickler = _ContentUnpickler(file)
        unpickler.definitions = pickler.definitions
        copy: list[Any] = unpickler.load()
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        log.debug("an item cannot be copied: %r", error)
        return values, False
    return copy, pickler.has_copied_markers


class _ContentPickler(Pickler):
    links_memmaps = False
    keeps_markers = False
    has_copied_markers = False

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.definitions: list[Any] = []

    def persistent_id(self, value: Any) -> int | None:
        if not issubclass(type(value), _DEFINITIONS):
            return None
        self.definitions.append(value)
        return len(self.definitions) - 1

    def reducer_override(self, value: Any) -> Any:
        # Sending any function registers all instances that the script has in global variables.
        # A digest must not depend on whether that has happened yet.
        is_instance = id(value) in markers.TOKENS and type(value) is not object
        if is_instance and not self.keeps_markers and not needs_identity(value):
            self.has_copied_markers = True
            return objects.reduce_object(value)
        return super().reducer_override(value)


class _ContentUnpickler(pickle.Unpickler):
    definitions: list[Any]

    def persistent_load(self, number: int) -> Any:
        return self.definitions[number]


class _SeparateUnpickler(pickle.Unpickler):
    """Makes all that was pickled by value anew, in a ``__main__`` namespace of its own."""

    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))
        self.main: dict[str, Any] = {"__name__": "__main__"}
        self.classes: list[type] = []
        self.originals: dict[int, Any] = {}
        """The script's markers, by the ``id`` of their copies."""

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class(module, name)
        if is_class_factory(target):
            return functools.partial(self._make_class, target)
        replacements: dict[int, Any] = {
            id(rebuild.main_namespace): lambda _: self.main,
            id(rebuild.fill_class): self._fill_class,
            id(rebuild.load_singleton): self._load_singleton,
            id(markers.load_instance): self._load_marker,
        }
        return replacements.get(id(target), target)

    def _make_class(self, make: Any, *arguments: Any) -> type:
        self.classes.append(make(*arguments[:-2], None, arguments[-1]))  # without its token
        return self.classes[-1]

    def _fill_class(self, cls: type, fields: tuple[Any, ...]) -> None:
        rebuild.fill_class(cls, fields)
        state = rebuild.ClassState(*fields[-3:])
        if cls.__module__ in MAIN_NAMES:
            own = {cls.__name__: cls} if state.is_findable else {}
            self.main.update({**own, **state.uses, **self.main})

    def _load_singleton(self, name: str, kind: type) -> Any:
        return self.main.setdefault(name, object.__new__(kind))

    def _load_marker(self, token: str, arguments: tuple[Any, ...], state: Any) -> Any:
        if arguments[1] not in self.classes:
            return markers.load_instance(token, arguments, state)
        copy = objects.make_object(*arguments)
        objects.fill_object(copy, state)
        self.originals[id(copy)] = markers.find(token)
        return copy

    def detach_classes(self) -> None:
        """Take the new classes out of the ``__subclasses__()`` of the user's own."""

        def stand_in(base: type) -> type:
            if base in self.classes or not is_user_class(base):
                return base
            body = {name: vars(base)[name] for name in vars(base).keys() & {"__slots__"}}
            return type.__new__(type(base), "Discarded", (*map(stand_in, base.__bases__),), body)

        for cls in self.classes:
            try:
                if (bases := (*map(stand_in, cls.__bases__),)) != cls.__bases__:
                    type.__setattr__(cls, "__bases__", bases)
            except TypeError as error:
                log.info("the copy of %s remains a subclass: %s", cls.__name__, error)


class _CopyNames(TokenList):
    """Names copies as their originals, and gives them no tokens."""

    def __init__(self, originals: Mapping[int, Any]) -> None:
        super().__init__()
        self._originals = originals

    def find_name(self, value: Any) -> str | None:
        return super().find_name(self._originals.get(id(value), value))

    def add_class(self, kind: type, place: str) -> None:
        """Do nothing, because no pickle refers to a copy."""

    def add_marker(self, value: Any, place: str) -> None:
        """Do nothing, because no pickle refers to a copy."""


def digest_copied_parts(values: list[Any], *, with_code: bool) -> dict[str, bytes] | None:
    """Return the parts of an item's fingerprint as a worker computes them; None if the item
    cannot be sent, or if a worker's parts differ in every run."""
    unpickler = None
    try:
        unpickler = _SeparateUnpickler(dump_bytes(values, Pickler, links_memmaps=False))
        copy = unpickler.load()
        walk = (Walk if with_code else ContentWalk)(is_input=True)
        walk.tokens, walk.main = _CopyNames(unpickler.originals), unpickler.main
        walk.add_part(ITEMS_PART, copy)
        parts = complete_parts(walk) if with_code else walk.finish()
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        log.debug("the classes of an item cannot be copied: %r", error)
        return None
    finally:
        if unpickler is not None:
            unpickler.detach_classes()
    return None if any(UNKNOWN_PART in name for name in parts) else parts
