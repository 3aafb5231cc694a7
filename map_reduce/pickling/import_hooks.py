"""Runs a callback as soon as a module has been imported.

A job might not need every package that its script uses, and an import can take a second. So the
script's changes to a package are deferred until the worker imports that package.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from typing import Any

from map_reduce.util.job_local import SCRIPT_JOB

ImportHook = Callable[[types.ModuleType], object]


def when_imported(hooks: Mapping[str, ImportHook]) -> None:
    """Call each hook as soon as its module has been imported. ``hooks`` is keyed by module name.

    In the script, pending hooks are removed when the current attempt finishes.
    """
    pending = {name: hook for name, hook in hooks.items() if name not in sys.modules}
    if pending:
        sys.meta_path.insert(0, finder := _PostImportFinder(pending))
        if (job := SCRIPT_JOB.get()) is not None:
            job.after_attempt.callback(sys.meta_path.remove, finder)
    for name, hook in hooks.items():
        if name not in pending:
            # Run these hooks after installing the finder, because they can import the pending
            # modules.
            hook(sys.modules[name])


class _PostImportFinder:
    """A meta path finder that delegates to the other finders, and runs hooks after the import.

    If a package imports the module, the hook waits until the whole package has been imported,
    because the values that replace the module's attributes can use any part of the package.
    """

    def __init__(self, pending: dict[str, ImportHook]) -> None:
        self._pending = pending.copy()
        roots = {name: name.partition(".")[0] for name in pending}
        self._awaited = {name if root in sys.modules else root for name, root in roots.items()}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: Any = None
    ) -> ModuleSpec | None:
        if fullname not in self._awaited:
            return None
        others = sys.meta_path[sys.meta_path.index(self) + 1 :]
        finders = (finder for finder in others if hasattr(finder, "find_spec"))
        specs = (finder.find_spec(fullname, path, target) for finder in finders)
        spec = next((spec for spec in specs if spec is not None), None)
        if spec is not None and spec.loader is not None:
            spec.loader = _PostImportLoader(spec.loader, self)  # type: ignore[assignment]
        elif spec is not None:
            # A namespace package has no code to run, so it is already complete.
            self.complete(fullname)
        return spec

    def complete(self, imported: str) -> None:
        """Run the hooks of a newly imported module, and of the submodules that it has loaded."""
        self._awaited.discard(imported)
        for name in [*self._pending]:
            if f"{name}.".startswith(f"{imported}."):
                if name in sys.modules:
                    self._pending.pop(name)(sys.modules[name])
                else:
                    self._awaited.add(name)


class _PostImportLoader:
    """A loader that delegates to the module's real loader, and then triggers the import hooks."""

    def __init__(self, loader: Any, finder: _PostImportFinder) -> None:
        self._loader = loader
        self._finder = finder

    def __getattr__(self, name: str) -> Any:
        # Some callers use the loader only to read the package's files.
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> types.ModuleType | None:
        module: types.ModuleType | None = self._loader.create_module(spec)
        return module

    def exec_module(self, module: types.ModuleType) -> None:
        module.__loader__ = self._loader
        if module.__spec__ is not None:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._finder.complete(module.__name__)
