"""Makes one of this library's packages importable under the name of the package that it replaces.

A job includes its script's stand-ins, so the user's modules import the same code in workers.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType


class _StandInFinder:
    """An import finder and loader that redirects imports of ``name`` to ``package``."""

    def __init__(self, name: str, package: str) -> None:
        self.name = name
        self.package = package

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] != self.name:
            return None
        return ModuleSpec(fullname, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        own_name = self.package + name.removeprefix(self.name)
        try:
            sys.modules[name] = importlib.import_module(own_name)
        except ModuleNotFoundError as error:
            if error.name != own_name:
                raise
            raise ModuleNotFoundError(
                f"{name} is not supported by {self.package}, which stands in for {self.name}; "
                f"remove that import, or run this program with {self.name} itself",
                name=name,
            ) from None


def install_stand_in(name: str, package: str) -> None:
    """Redirect imports of ``name`` to ``package``, even if ``name`` is installed."""
    if installed_stand_ins().get(name) == package:
        return
    for imported in [*sys.modules]:
        if imported.partition(".")[0] == name:
            del sys.modules[imported]
    sys.meta_path.insert(0, _StandInFinder(name, package))


def installed_stand_ins() -> dict[str, str]:
    """Return the active import redirections, as a mapping from import name to package."""
    return {each.name: each.package for each in sys.meta_path if isinstance(each, _StandInFinder)}
