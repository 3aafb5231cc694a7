"""Passes a job's code to the processes that user code starts with ``multiprocessing``.

This applies to the "spawn" and "forkserver" start methods.

``multiprocessing`` normally passes the script's path to the child, which runs the script again to
define its functions. But a node might not have that file, or might have a different version. So the
child receives the job's contents instead: the user's modules, and the worker's ``__main__``.

``multiprocessing`` pickles the name in ``__main__.__spec__`` for the child. That name is a
:class:`_MainModuleName`, which is unpickled as a call to :func:`_set_up_subprocess`.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import pickle
import sys
import types
from collections.abc import Mapping, Sequence
from typing import Any

from map_reduce.pickling.module_loader import BundleFinder, ModuleSource
from map_reduce.pickling.process_state import PROCESS

_MAIN_ATTRIBUTES = ("__name__", "__doc__", "__package__", "__file__")


def make_main_spec(sources: Sequence[ModuleSource]) -> importlib.machinery.ModuleSpec:
    """Return a ``__main__.__spec__`` that passes the user's modules on to child processes."""
    return importlib.machinery.ModuleSpec(_MainModuleName(sources), None)


class _MainModuleName(str):
    _sources: Sequence[ModuleSource]

    def __new__(cls, sources: Sequence[ModuleSource]) -> _MainModuleName:
        name = super().__new__(cls, "the script of a job")
        name._sources = sources
        return name

    def __reduce__(self) -> Any:
        main = vars(PROCESS.main)
        attributes = {name: main[name] for name in _MAIN_ATTRIBUTES if name in main}
        defined = {name: value for name, value in [*main.items()] if not name.startswith("__")}
        return _set_up_subprocess, (attributes, tuple(self._sources), _pickle_globals(defined))


def _pickle_globals(defined: Mapping[str, Any]) -> Sequence[bytes]:
    """Pickle all globals together, to preserve shared references.

    If that fails, pickle each global separately, and skip the unpicklable ones.
    """
    from map_reduce.pickling import pickler

    try:
        return [pickler.dump_bytes(defined, pickler.Pickler)]
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        if len(defined) < 2:
            return []
        return [part for name in defined for part in _pickle_globals({name: defined[name]})]


def _set_up_subprocess(
    attributes: Mapping[str, Any], sources: Sequence[ModuleSource], defined: Sequence[bytes]
) -> str:
    """Install the job's modules and globals in a ``multiprocessing`` child process."""
    main = types.ModuleType("__main__")
    vars(main).update(attributes)
    main.__spec__ = make_main_spec(sources)
    sys.modules["__main__"] = main
    PROCESS.become_worker()
    PROCESS.begin(
        main, {source.name: source.file for source in sources}, is_private=PROCESS.is_private
    )
    if sources:
        sys.meta_path.insert(0, BundleFinder(sources))
    for pickled in defined:
        vars(main).update(pickle.loads(pickled))
    return main.__spec__.name
