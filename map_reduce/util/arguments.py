"""An argparse action for flags whose value decides the answer of a command.

``StoreOnce`` is internal, but must stay importable from here: the examples of released versions
import it, and users have copied them.
"""

from __future__ import annotations

import argparse
from typing import Any


class StoreOnce(argparse.Action):
    """Stores a flag's value, and refuses a second, different one.

    By default argparse keeps only the last value, so ``--map a --map b`` would drop ``a``.
    """

    _parsed: argparse.Namespace | None = None
    """The namespace that has a value from the command line, and not the default."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        earlier = getattr(namespace, self.dest)
        if namespace is self._parsed and values != earlier:
            raise argparse.ArgumentError(
                self, f"takes one value, but got {earlier!r} and {values!r}; remove one of them"
            )
        self._parsed = namespace
        setattr(namespace, self.dest, values)
