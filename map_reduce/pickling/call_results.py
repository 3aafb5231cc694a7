"""Pickles the result of a call that was submitted to an executor.

Each result is pickled separately. A class definition includes the globals that its methods use, and
costs far more than a small instance. Only the script reads these results, so a class that came from
the script is pickled by reference. ``CodeBytes.classes`` keeps it alive in the meantime.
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
    """The pickler with which a worker returns results to the script that sent the functions."""

    def class_by_value(self, value: type) -> Any:
        if value not in PROCESS.script_classes:
            if PROCESS.adds_bundles and type(value) in copyreg.dispatch_table:
                # Let the reducer registered for the metaclass handle it, as the standard Pool does.
                return NotImplemented
            return super().class_by_value(value)
        identifier = cloudpickle_internals.get_tracking_id(value)
        return rebuild.find_declared_class, (identifier, value.__name__)

    def reduce_own_object(self, value: Any, module: types.ModuleType, name: str) -> Any:
        """Reduce an object from a user module, reusing the cached reduction of a class.

        The script uses its own module, so the pickled definition does not have to be up to date.
        """
        if not (isinstance(value, type) and module.__name__ in PROCESS.files):
            return super().reduce_own_object(value, module, name)
        # As with the standard Pool, the script must still have the module.
        if PROCESS.adds_bundles:
            return name
        if value not in _module_classes:
            _module_classes[value] = super().reduce_own_object(value, module, name)
        return _module_classes[value]
