"""Digests items in the form in which workers forwarded them in releases up to 0.5.0.

If a class's module was not sent with the job, a worker replaces the class with the script's
definition (``pickling/rebuild.py``). The old releases sent such a class to the next worker with
only the names of its methods. That worker imported the methods, or did not import the module at all
if the class had none. So call results might be cached under the digest of that form.
"""

from __future__ import annotations

import functools
import types
from typing import Any

from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.walk import Walk
from map_reduce.pickling.introspection import locate, owning_module
from map_reduce.pickling.process_state import PROCESS


class ForwardedItemDigester(ItemDigester):
    """Digests items, including their classes' code, as releases up to 0.5.0 forwarded them."""

    def __init__(self) -> None:
        super().__init__(with_code=True)

    def _make_walk(self) -> Walk:
        return _ForwardedItemWalk()


class _ForwardedItemWalk(Walk):
    """A walk that digests the imported methods and globals instead of their replacements."""

    def __init__(self) -> None:
        super().__init__(is_input=True)
        self._has_imported = False

    def digest(self, value: Any) -> bytes:
        if type(value) is types.FunctionType and (method := _find_imported_method(value)):
            value = method
            self._has_imported = True
        return super().digest(value)

    def run(self) -> None:
        super().run()
        if not self._has_imported:
            replaced = {replacement.module for replacement in PROCESS.from_items.values()}
            self.modules -= replaced - self.whole_modules

    def _refer_to_variable(self, namespace: dict[str, Any], name: str) -> Any:
        replacement = PROCESS.from_items.get(id(namespace.get(name)))
        if replacement is not None and owning_module(namespace) is not None:
            return (replacement.imported,)
        return super()._refer_to_variable(namespace, name)


@functools.lru_cache(maxsize=1024)
def _find_imported_method(function: types.FunctionType) -> types.FunctionType | None:
    """Return the imported method that ``function`` has replaced, or None.

    The result is also None if the script has changed anything that the method uses, because the
    imported method's cached results would then be wrong.
    """
    if (location := locate(function)) is None:
        return None
    owner, _, name = location[1].rpartition(".")
    for replacement in [*PROCESS.from_items.values()]:
        if (replacement.module, replacement.qualname) == (location[0].__name__, owner):
            method = getattr(replacement.imported, name, None)
            if type(method) is types.FunctionType and _has_same_state(function, method):
                return method
    return None


def _has_same_state(function: types.FunctionType, method: types.FunctionType) -> bool:
    """Return whether ``method`` uses all the definitions and global values that ``function``
    does."""
    own = Walk()
    imported = Walk()
    own.add_part("", function)
    imported.add_part("", method)
    own_parts = own.finish()
    imported_parts = imported.finish()
    return own_parts.keys() <= imported_parts.keys() and all(
        own_parts[name] == imported_parts[name] for name in own.variable_parts
    )
