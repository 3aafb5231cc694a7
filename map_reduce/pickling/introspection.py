"""What a function uses, and where it is defined.

cloudpickle knows the same. But most small jobs consist of plain functions, and importing it takes
as long as everything else that is done to send them.
"""

from __future__ import annotations

import dis
import opcode
import sys
import types
from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from cloudpickle import cloudpickle as machinery
else:
    machinery = Late("cloudpickle.cloudpickle")

_GLOBAL = {opcode.opmap[name] for name in ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL")}
_known: WeakKeyDictionary[types.CodeType, Mapping[str, None]] = WeakKeyDictionary()


def globals_of(code: types.CodeType) -> Mapping[str, None]:
    """Return the names of the globals that this code uses, and all code inside it."""
    names = _known.get(code)
    if names is None:
        used = (one.argval for one in dis.get_instructions(code) if one.opcode in _GLOBAL)
        names = dict.fromkeys(used)
        for constant in code.co_consts:
            if isinstance(constant, types.CodeType):
                names |= globals_of(constant)
        _known[code] = names
    return names


def place_of(value: Any, name: str | None = None) -> tuple[types.ModuleType, str] | None:
    """Return the module that has a function, class or other object under its name, and that name;
    None if there is none, or if it is ``__main__``."""
    home = getattr(value, "__module__", None)
    name = name or getattr(value, "__qualname__", None)
    if home is None or name is None:
        return machinery._lookup_module_and_qualname(value, name)  # type: ignore[no-any-return]
    module = None if home == "__main__" else sys.modules.get(home)
    found: Any = module
    for part in name.split("."):
        found = getattr(found, part, None)
    return (module, name) if module is not None and found is value else None


def is_sent_by_value(module: types.ModuleType) -> bool:
    """Whether the script has called ``cloudpickle.register_pickle_by_value`` for the module."""
    return "cloudpickle" in sys.modules and machinery._is_registered_pickle_by_value(module)


def submodules_of(code: types.CodeType, uses: Iterable[Any]) -> list[types.ModuleType]:
    """Return the modules that the code reaches as attributes of the packages that it uses."""
    packages = [one for one in uses if isinstance(one, types.ModuleType)]
    return machinery._find_imported_submodules(code, packages) if packages else []
