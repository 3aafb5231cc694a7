"""Lists the tokens of classes, markers and modules under names that are equal in every run.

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
    """Whether a token's name is that of a module or of a global, and so is the same in all
    fingerprints."""
    return re.fullmatch(r"module .*|\w+ [\w.]+:[\w.]+", name) is not None


class TokenList:
    """Collects tokens, and assigns those that pickling has not assigned yet."""

    def __init__(self) -> None:
        self._tokens: dict[str, str] = {}
        self._registrar = markers.MarkerRegistrar()

    def find_name(self, value: Any) -> str | None:
        """Return where one of the user's modules, or a class in it, has this marker or class."""
        found = self._names.get(id(value)) if _can_have_name(value) else None
        return None if found is None else found[0]

    def borrow_names(self, other: TokenList) -> None:
        """Use the names that another list has found, instead of searching all modules again."""
        self._names = other._names

    def add_class(self, kind: type, place: str) -> None:
        """Add a class. ``place`` names it if no global variable does."""
        self._tokens[f"class {self.find_name(kind) or place}"] = get_class_token(kind)

    def add_marker(self, value: Any, place: str) -> None:
        """Add an object if it is a marker."""
        name = self.find_name(value)
        if type(value) is object or (name is not None and markers.is_marker(value)):
            markers.register(value)
        else:
            self._registrar.consider(value)
        if (token := markers.get_token(value)) is not None:
            self._tokens[f"marker {name or place}"] = token

    def add_module(self, name: str, file: str) -> None:
        """Add a module. Pickles recognise it by its file, which can be moved."""
        self._tokens[f"module {name}"] = file

    def as_tuple(self) -> ObjectTokens:
        return tuple(sorted(self._tokens.items()))

    @functools.cached_property
    def _names(self) -> dict[int, tuple[str, Any]]:
        """The names of objects by ``id``. Of several, the first in the module that was imported
        first counts: names that are added later, such as a loop's variable, do not change it.
        The objects are kept alive, so that no others get their ids."""
        own = [
            (name, module) for name, module in sys.modules.copy().items() if is_user_module(module)
        ]
        names: dict[int, tuple[str, Any]] = {}
        for module_name, module in sorted(own, key=lambda pair: pair[0] in MAIN_NAMES):
            for name, value in markers.iter_members(module):
                # A notebook has its outputs in _ and _7.
                if name.strip("_0123456789") and _can_have_name(value):
                    names.setdefault(id(value), (f"{module_name}:{name}", value))
        return names


def _can_have_name(value: Any) -> bool:
    kind: Any = type(value)
    return kind is object or issubclass(kind, type) or markers.is_marker_class(kind)
