"""Modules that are imported when they are first used.

Every module costs a script some time, when it starts and again when it ends. So a module that few
small jobs need, such as the reading of files, is named like this at the top of those that use it::

    if TYPE_CHECKING:
        from map_reduce.client.inputs import file_splits
    else:
        file_splits = LazyModule("map_reduce.client.inputs.files.file_splits")

``tests/project/test_start.py`` checks what a small job imports.
"""

from __future__ import annotations

import sys
from importlib import import_module

TYPE_CHECKING = False  # as in ``environment.py``
if TYPE_CHECKING:
    from logging import Logger
    from typing import Any


class LazyModule:
    """A proxy for a module of this library. Its attributes are those of the module.

    The module is found in the folder of this library, whatever the script has done to ``sys.path``.
    Any thread can be the first to use it. Do not use it first while the interpreter ends: then
    nothing can be imported.
    """

    def __init__(self, module: str) -> None:
        self._module = module

    def __getattr__(self, name: str) -> Any:
        return getattr(import_module(self._module), name)


class LazyLogger:
    """A logger of :mod:`logging`, which takes longer to import than any other module of Python that
    a small job needs. Until a program has imported it, only warnings and errors are shown."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name in ("debug", "info") and "logging" not in sys.modules:
            return _discard
        return getattr(self._logger(), name)

    def shows(self, level: str) -> bool:
        """Whether messages of this level are shown, such as "INFO"."""
        return "logging" in sys.modules and self._logger().isEnabledFor(
            getattr(sys.modules["logging"], level)
        )

    def _logger(self) -> Logger:
        import logging

        return logging.getLogger(self._name)


def _discard(message: str, *arguments: object, **more: object) -> None:
    """Do what a logger does with a message that is not shown."""
