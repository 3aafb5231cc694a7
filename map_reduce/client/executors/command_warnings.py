"""Warns if a call uses a constant that an installed command has reassigned.

A call refers to an installed function by name, so the code bundle does not know about that function
and omits the command's changes (``shipping/commands.py``). Sending them later is not safe: it would
overwrite the state of a pool's workers, or move an executor's calls to new processes.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from types import MethodType
from typing import Any

from map_reduce.shipping.bundle import NAMED_DEFINITIONS
from map_reduce.shipping.script import running_commands


class CommandWarnings:
    """Checks the installed functions and classes in the calls of one executor or pool.

    Args:
        initializer: the workers' initializer, or None. The constants that it uses are sent with it.
    """

    def __init__(self, initializer: object = None) -> None:
        self._initializer_name = _find_name(initializer)
        self._checked: set[str] = set()

    def check(self, names: Iterable[str]) -> None:
        """Warn about the constants that the named functions and classes need, but do not get."""
        for name in names:
            # The search is too slow to repeat for every call.
            if name not in self._checked:
                self._checked.add(name)
                for command in running_commands():
                    command.warn_about_constants(name, self._initializer_name)


def _find_name(function: Any) -> str:
    """Return the name of the function or class behind a callable, without running user code."""
    kind = type(function)
    if issubclass(kind, partial):
        return _find_name(function.func)
    if kind is MethodType:
        return _find_name(function.__func__)
    definition = function if issubclass(kind, NAMED_DEFINITIONS) else kind
    # An lru_cache wrapper has no name if it wraps a partial.
    return str(getattr(definition, "__name__", ""))
