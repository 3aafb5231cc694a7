"""Decides whether a worker's copy of a log formatter can be used instead of the script's.

Only the worker's copy sees the context of a call. But only the script's formatter can number all
lines consecutively, and it can have settings that the worker is missing, such as words to redact.
"""

from __future__ import annotations

import sys
from itertools import count
from logging import Formatter, LogRecord
from types import FunctionType, ModuleType
from typing import Any

from map_reduce.analysis.bytecode import inner_code
from map_reduce.pickling.comparison import digest_state
from map_reduce.pickling.ownership import is_user_module


class FormatterState:
    """The state of a log formatter: its attributes, and the variables that its user code names."""

    def __init__(self, formatter: Formatter) -> None:
        self._formatter = formatter
        # (namespace id, variable name) -> namespace
        self._variables: dict[tuple[int, str], Any] = {}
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
        """Return a digest of the formatter's current state that is comparable across processes."""
        values = [(name, namespace.get(name)) for (_, name), namespace in self._variables.items()]
        return sum(
            digest_state(
                (name, repr(value) if type(value) is count else value), _find_user_package(value)
            )
            for name, value in [*values, *vars(self._formatter).items()]
        )


def _find_user_package(value: object) -> str:
    """Return the user package that defines an object's class, or "" if it is not user code."""
    module = type(value).__module__
    return module.partition(".")[0] if is_user_module(sys.modules.get(module)) else ""


class WorkerFormatter:
    """Formats log records in a worker, provided that the output matches the script's formatter.

    The formatter is used once its state equals the script's, and until formatting modifies it.
    """

    def __init__(self, formatter: Formatter, script_digest: int) -> None:
        self._formatter = formatter
        self._state = FormatterState(formatter)
        self._script_digest = script_digest
        self._is_stateful = False
        self.has_matched = self._state.digest() == script_digest

    def __call__(self, record: LogRecord) -> str | None:
        """Return the formatted record, or None if the script must format it."""
        before = self._state.digest()
        # Compare again, because the job's variables are restored after logging is configured.
        self.has_matched |= before == self._script_digest
        if self._is_stateful or not self.has_matched:
            return None
        text = self._formatter.format(record)
        self._is_stateful = self._state.digest() != before
        return None if self._is_stateful else text
