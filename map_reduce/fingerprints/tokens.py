"""Lists the tokens of classes, markers and modules under names that are stable across runs.

``pickling/aliases.py`` uses these lists to load the pickles of an earlier run.
"""

from __future__ import annotations

import functools
import re
import sys
from typing import Any

from map_reduce.messages.cache import ObjectTokens
from map_reduce.pickling import markers
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_module
from map_reduce.pickling.pickler import get_class_token


def is_global_name(name: str) -> bool:
    """Return whether a token is named after a module or a global variable.

    Such a name is the same in all fingerprints.
    """
    return re.fullmatch(r"module .*|\w+ [\w.]+:[\w.]+", name) is not None


class TokenList:
    """Collects the tokens of classes, markers and modules, and assigns any that are missing."""

    def __init__(self) -> None:
        self._tokens: dict[str, str] = {}
        self._registrar = markers.MarkerRegistrar()

    def find_name(self, value: Any) -> str | None:
        """Return the "module:name" of a marker or class in the user's modules, or None."""
        found = self._names.get(id(value)) if _can_have_name(value) else None
        return None if found is None else found[0][0]

    def reuse_names(self, other: TokenList) -> None:
        """Reuse another list's name index, to avoid searching all modules again."""
        self._names = other._names

    def add_class(self, kind: type, place: str) -> None:
        """Record a class's token. ``place`` is the fallback name if no global refers to the
        class."""
        self._tokens[f"class {self.find_name(kind) or place}"] = get_class_token(kind)

    def add_marker(self, value: Any, place: str) -> None:
        """Record an object's token if the object is a marker."""
        name = self.find_name(value)
        if type(value) is object or (name is not None and markers.is_marker(value)):
            markers.register(value)
        else:
            self._registrar.register_if_marker(value)
        if (token := markers.get_token(value)) is not None:
            self._tokens[f"marker {name or place}"] = token
            # A worker can know a marker only as a class attribute, such as a field's default.
            for other in self._names[id(value)][0] if name else ():
                if "." in other.partition(":")[2]:
                    self._tokens[f"marker {other}"] = token

    def add_module(self, name: str, file: str) -> None:
        """Record a module's file path, by which pickles identify it and which can differ per
        run."""
        self._tokens[f"module {name}"] = file

    def as_tuple(self) -> ObjectTokens:
        return tuple(sorted(self._tokens.items()))

    @functools.cached_property
    def _names(self) -> dict[int, tuple[list[str], Any]]:
        """Maps the ``id`` of each class and marker in the user's modules to its names and itself.

        If an object has several names, the first name in the earliest imported module wins. Names
        that are added later, such as loop variables, therefore have no effect. The objects are kept
        alive so that their ids are not reused.
        """
        user_modules = [
            (name, module) for name, module in sys.modules.copy().items() if is_user_module(module)
        ]
        names: dict[int, tuple[list[str], Any]] = {}
        for module_name, module in sorted(user_modules, key=lambda pair: pair[0] in MAIN_NAMES):
            for name, value in markers.iter_members(module):
                # Skip names such as _ and _7, in which notebooks store cell outputs.
                if name.strip("_0123456789") and _can_have_name(value):
                    own, _ = names.setdefault(id(value), ([], value))
                    own.append(f"{module_name}:{name}")
        return names


def _can_have_name(value: Any) -> bool:
    kind: Any = type(value)
    return kind is object or issubclass(kind, type) or markers.is_marker_class(kind)
