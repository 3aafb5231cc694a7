"""Pickles the result of an executor's call.

Each result is a pickle of its own, and the definition of a class costs far more than a small object
of it. It also has the globals that its methods use. But only the script reads these results, so a
class that has come from there is only named. ``CodeBytes.classes`` keeps it alive meanwhile.
"""

from __future__ import annotations

import copyreg
import types
from typing import Any

from map_reduce.pickling import cloudpickle_internals, rebuild
from map_reduce.pickling.pickler import DataPickler
from map_reduce.pickling.process_state import PROCESS

_module_classes: dict[type, Any] = {}


class CallResultPickler(DataPickler):
    """Pickles a value in a worker for the script that has sent its functions."""

    def class_by_value(self, value: type) -> Any:
        if value not in PROCESS.script_classes:
            if PROCESS.adds_bundles and type(value) in copyreg.dispatch_table:
                return NotImplemented  # its metaclass pickles it, as in the standard Pool
            return super().class_by_value(value)
        identifier = cloudpickle_internals.identifier_for(value)
        return rebuild.find_declared_class, (identifier, value.__name__)

    def reduce_own_object(self, value: Any, module: types.ModuleType, name: str) -> Any:
        """The script uses its own module. So a class's definition need not be up to date."""
        if not (isinstance(value, type) and module.__name__ in PROCESS.files):
            return super().reduce_own_object(value, module, name)
        if PROCESS.adds_bundles:  # as with the standard Pool, the script must still have the module
            return name
        if value not in _module_classes:
            _module_classes[value] = super().reduce_own_object(value, module, name)
        return _module_classes[value]
