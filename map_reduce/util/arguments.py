"""An argparse action for flags that affect a command's result, and so must have only one value.

``StoreOnce`` is internal, but must stay importable from this module: the examples of released
versions import it, and users have copied those examples.
"""

from __future__ import annotations

import argparse
from typing import Any


class StoreOnce(argparse.Action):
    """An argparse action that stores a flag's value, and rejects a second, different value.

    By default argparse keeps only the last value, so ``--map a --map b`` would silently drop ``a``.
    """

    _parsed: argparse.Namespace | None = None
    """The namespace that this action last wrote to. Any other namespace still has the default."""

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
