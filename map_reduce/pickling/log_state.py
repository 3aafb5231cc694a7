"""Decides whether a worker's copy of a log formatter can stand in for the script's.

Only the copy sees the context of a call. But only the script's formatter can number all lines, and
it can have settings that the worker lacks, such as the words to hide.
"""

from __future__ import annotations

import sys
from itertools import count
from logging import Formatter, LogRecord
from types import FunctionType, ModuleType
from typing import Any

from map_reduce.pickling.comparison import digest_state
from map_reduce.pickling.ownership import is_user_module
from map_reduce.util.bytecode import inner_code


class FormatterState:
    """A formatter's attributes, and the variables that the user's code in it names."""

    def __init__(self, formatter: Formatter) -> None:
        self._formatter = formatter
        self._variables: dict[tuple[int, str], Any] = {}  # their namespaces
        for kind in type(formatter).__mro__:
            if is_user_module(sys.modules.get(kind.__module__)):
                self._add(vars(kind), [name for name in vars(kind) if not name.startswith("__")])

    def _add(self, namespace: Any, names: list[str]) -> None:
        for name in names:
            if name not in namespace or (id(namespace), name) in self._variables:
                continue
            self._variables[id(namespace), name] = namespace
            value = namespace[name]
            if type(value) is ModuleType and is_user_module(value):
                self._add(vars(value), names)
            elif type(value) is FunctionType and is_user_module(sys.modules.get(value.__module__)):
                codes = inner_code(value.__code__)
                self._add(value.__globals__, [used for code in codes for used in code.co_names])

    def digest(self) -> int:
        """Return a number that is equal in all processes for equal values."""
        values = [(name, namespace.get(name)) for (_, name), namespace in self._variables.items()]
        return sum(
            digest_state((name, repr(value) if type(value) is count else value), _package_of(value))
            for name, value in [*values, *vars(self._formatter).items()]
        )


def _package_of(value: object) -> str:
    """Return the user's package that defines this object's class, or ""."""
    module = type(value).__module__
    return module.partition(".")[0] if is_user_module(sys.modules.get(module)) else ""


class WorkerFormatter:
    """Formats records once the formatter has the script's state, and until it changes that."""

    def __init__(self, formatter: Formatter, script_digest: int) -> None:
        self._formatter = formatter
        self._state = FormatterState(formatter)
        self._script_digest = script_digest
        self._has_counted = False
        self.has_matched = self._state.digest() == script_digest

    def __call__(self, record: LogRecord) -> str | None:
        """Return the record's text, or None if the script has to format it."""
        before = self._state.digest()
        self.has_matched |= before == self._script_digest  # a job's variables arrive late
        if self._has_counted or not self.has_matched:
            return None
        text = self._formatter.format(record)
        self._has_counted = self._state.digest() != before
        return None if self._has_counted else text
