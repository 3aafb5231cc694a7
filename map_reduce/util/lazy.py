"""A logger that imports :mod:`logging` when it is first needed."""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # as in ``environment.py``
if TYPE_CHECKING:
    from logging import Logger
    from typing import Any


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
