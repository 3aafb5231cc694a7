"""Simulates a script and its workers inside the test's process, one after another."""

import importlib
import itertools
import os
import pickle
import sys
import textwrap
import types
import warnings
import weakref

import pytest
from cloudpickle import cloudpickle

from map_reduce.errors import MapReduceWarning
from map_reduce.fingerprints import tokens, walk
from map_reduce.pickling import PROCESS, markers, ownership, special_types
from map_reduce.pickling.pickler import Pickler, dump_bytes
from map_reduce.pickling.process_state import ProcessState


class _SearchedModules:
    """A view of ``sys.modules`` in which a search sees only a sandbox's modules.

    Otherwise a test's cost and outcome would depend on the modules that other tests have imported.
    """

    def __init__(self, names):
        self._names = names
        self.get = sys.modules.get

    def __getitem__(self, name):
        return sys.modules[name]

    def __len__(self):
        return len(sys.modules)

    def __iter__(self):
        return iter([name for name in [*sys.modules] if name in self._names])

    def copy(self):
        return {name: sys.modules[name] for name in self}


class Sandbox:
    """A project folder, a folder of installed packages, and the state of one process."""

    def __init__(self, folder, patch):
        self._root = folder
        self._patch = patch
        self._numbers = itertools.count()
        self._finders = [*sys.meta_path]
        self._path = [*sys.path]
        self.names = {"__main__"}
        """The names of the modules to unload when the simulated process restarts."""
        self.site = folder / "site"
        self.project = folder / "project"
        installed = ownership.install_folders() | {str(self.site)}
        patch.setattr(ownership, "install_folders", lambda: installed)
        patch.setattr(sys, "dont_write_bytecode", True)
        view = types.SimpleNamespace(**vars(sys) | {"modules": _SearchedModules(self.names)})
        for module in (tokens, walk, special_types):
            patch.setattr(module, "sys", view)
        patch.setitem(sys.modules, "__main__", None)
        self.restart()

    def forget_modules(self):
        special_types._installed_markers.cache_clear()
        for name in self.names:
            sys.modules.pop(name, None)

    def restart(self, *, is_worker=False):
        """Simulate a new process, which has the same files but none of the user's objects."""
        self.forget_modules()
        patch = self._patch
        patch.setattr(PROCESS, "__dict__", vars(ProcessState()))
        PROCESS.is_worker = is_worker
        sys.modules["__main__"] = PROCESS.main
        patch.setattr(sys, "meta_path", [*self._finders])
        patch.setattr(sys, "path", [str(self.project), str(self.site), *self._path])
        patch.setattr(markers, "TOKENS", {})
        patch.setattr(markers, "_objects", {})
        patch.setattr(cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_CLASS", weakref.WeakKeyDictionary())
        patch.setattr(cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", weakref.WeakValueDictionary())

    def move(self):
        """Simulate a new process with an empty project folder."""
        self.project = self._root / f"project{next(self._numbers)}"
        self.restart()

    def write(self, modules, *, installed=False):
        """Write modules, given by names such as "rules" or "shop/__init__"."""
        folder = self.site if installed else self.project
        for name, text in modules.items():
            file = folder / f"{name}.py"
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(textwrap.dedent(text), encoding="utf-8")
            self.names.add(name.removesuffix("/__init__").replace("/", "."))
            self.names.add(name.partition("/")[0])
            sys.path_importer_cache.pop(str(file.parent), None)
        sys.path_importer_cache.pop(str(folder), None)

    def load(self, name, text, *, installed=False):
        """Write a module and import it."""
        self.write({name: text}, installed=installed)
        return importlib.import_module(name)

    def run(self, text, file="job.py"):
        """Run a script, and return its module."""
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        main.__file__ = str(self.project / file)
        exec(compile(textwrap.dedent(text), main.__file__, "exec"), vars(main))
        return main

    def send(self, value, pickler=Pickler):
        """Pickle a value, and load it in a new worker."""
        pickled = dump_bytes(value, pickler)
        self.restart(is_worker=True)
        return pickle.loads(pickled)


@pytest.fixture
def sandbox(tmp_path, monkeypatch):
    """A :class:`Sandbox`, in which the library's unexpected warnings are errors."""
    variables = dict(os.environ)
    box = Sandbox(tmp_path, monkeypatch)
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        yield box
    box.forget_modules()
    for name in os.environ.keys() - variables.keys():
        del os.environ[name]
    os.environ.update(variables)


class Unloadable:
    """An object that can be pickled, but raises ValueError when it is unpickled."""

    def __reduce__(self):
        return int, ("unloadable",)

    def __str__(self):
        return "an unloadable object"
