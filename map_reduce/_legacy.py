"""Keeps the former names of moved modules, functions and classes working.

A pickle refers to a function or class by its module and name. Data folders, job histories and the
files for ``map-reduce replay`` keep pickles across upgrades, and users' programs keep their
imports. So every name that an earlier release could store, or that its manual has named, has to
stay loadable.

- :data:`MOVED_MODULES` lists those modules and packages that have moved as a whole. Cache keys keep
  using the original name (:func:`original_name_of`), so cached results are still found.
- :data:`FORMER_NAMES` lists single functions and classes that were moved or renamed.

A former name is served by the ``__getattr__`` of its former module. A module that still exists
installs that function with :func:`serve_former_names`. For a module that no longer exists, an
import hook creates an empty one. The former path of a moved module imports that module itself.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

_PREFIX = "map_reduce."


def _entries_for(module: str, *names: str, **renamed: str) -> dict[str, tuple[str, str]]:
    """Return ``FORMER_NAMES`` entries that point to ``module``.

    ``names`` are unchanged, and ``renamed`` maps former names to current names.
    """
    return {old: (module, new) for old, new in ({name: name for name in names} | renamed).items()}


FORMER_NAMES: dict[str, dict[str, tuple[str, str]]] = {
    # Built-in reducers, and their partial results.
    "reducers.base": _entries_for("reducers.ready_made", "named", "Reducer", "Part", "Left"),
    "reducers.adding": _entries_for("reducers.ready_made", "_Total", "_TotalPart"),
    "reducers.keeping": _entries_for("reducers.ready_made", "_DistinctPart", "_Nan"),
    "reducers.ranking": _entries_for("reducers.ready_made", "_Top", "_TopPart", "top", "bottom"),
    "ordering": _entries_for("util.ordering", "IncomparableError", "Ranked"),
    # Inputs.
    "inputs": {},
    "inputs.frames": _entries_for("readers.frames", "rows_of"),
    "client.inputs": _entries_for("client.inputs.dataset", "no_map", "no_reduce"),
    # Exceptions of user code.
    "workers.telling": _entries_for("pickling.exceptions", "restore", "restore_own"),
    # The user's functions, classes and objects.
    "pickling.arrival": {
        **_entries_for("pickling.arrival", Cargo="CodeBundle"),
        **_entries_for("pickling.module_loader", "ModuleSource"),
    },
    "pickling.results": _entries_for(
        "pickling.broadcast", "BroadcastDict", arrived="load_broadcast"
    ),
    "pickling.objects": {
        **_entries_for("pickling.objects", make="make_object", fill="fill_object"),
        **_entries_for("pickling.classes", "make_class", "make_by_package", "make_enum"),
        **_entries_for(
            "pickling.ctypes_objects", "make_library", "fill_library", tell_types="set_signature"
        ),
    },
    "pickling.rebuild": _entries_for(
        "pickling.rebuild",
        adjust="set_plain_attributes",
        alias_with_parameters="make_generic_alias",
        context_variable="make_context_variable",
        declared="find_declared_class",
        dispatching="make_dispatcher",
        generator="make_numpy_generator",
        global_of="get_global",
        known="find_or_define",
        made_module="make_module",
        namespace_of="import_namespace",
        new_type="make_new_type",
        original="find_original",
        parameter="make_type_parameter",
        seeded="make_seeded_generator",
        set_again="call_setter",
        single="load_singleton",
        weak_reference="make_weak_reference",
        with_codecs="register_codecs",
        with_entries="add_entries",
        with_handlers="set_signal_handlers",
        with_modules="add_module_aliases",
        with_others="register_implementations",
        with_subclasses="register_subclasses",
    ),
    "execution.pipeline.placed_items": _entries_for(
        "execution.placed", _FromFailedBatch="FromFailedBatch"
    ),
    # Packages whose modules have all moved.
    "execution.pipeline.plan": _entries_for(
        "execution.pipeline.plan", ProbeRows="ProbeBroadcast", JoinRows="JoinGroups"
    ),
    "pipeline": {},
    "pipeline.tasks": {},
    # The functions of mrjob programs.
    "mrjob.runner": _entries_for("mrjob.streaming", "StreamingJob"),
    "mrjob.tasks": {
        **_entries_for("mrjob.program", "Program"),
        **_entries_for("mrjob.setup_commands", "SetupCommands"),
        **_entries_for("mrjob.uploads", SentFile="UploadedFile", SentFiles="UploadedFiles"),
        **_entries_for(
            "mrjob.tasks",
            FileRun="FileLineMapper",
            MapRun="StepMapper",
            ReduceRun="StepReducer",
            WholeFileRun="WholeFileMapper",
            first_of="pair_key",
            unbundled="concatenate_bundles",
        ),
    },
}
"""Maps each former module and name to the current ones, all relative to ``map_reduce``."""


MOVED_MODULES = {
    # Moved in 0.9.0.
    "execution.error_causes": "execution.diagnostics.error_causes",
    "execution.map.cursor": "execution.inputs.cursor",
    "execution.map.map_errors": "execution.user_code.map_errors",
    # Moved in 0.8.0.
    "blocks": "dht.blocks",
    "cache.answers": "cache.call_results",
    "client.handle": "client.jobs.handle",
    "client.inputs.finding": "client.inputs.discovery",
    "client.inputs.recognition": "client.inputs.inference",
    "client.items": "client.loops",
    "client.items.deaths": "client.executors.worker_death",
    "client.items.executor": "client.executors.executor",
    "client.items.joblib_backend": "client.executors.joblib_backend",
    "client.items.links": "client.loops.node_links",
    "client.items.pool": "client.executors.pool",
    "client.pipeline.collection": "client.pipeline.pipeline",
    "client.tracebacks": "client.reporting.tracebacks",
    "execution.doubts": "execution.skipping.unconfirmed_failures",
    "execution.faults": "execution.diagnostics.error_causes",
    "execution.map.explain": "execution.user_code.map_errors",
    "jobs": "scheduling",
    "jobs.executor": "scheduling.runner",
    "jobs.scheduling": "scheduling.jobs",
    "loops": "scheduling.loops",
    "records": "dht.records",
    "ring": "dht.ring",
    "ssh_setup": "cli.ssh_setup",
    "transport": "dht.transport",
    # Moved in earlier releases.
    "execution.steps": "execution.step_failures",
    "pipeline.plan": "execution.pipeline.plan",
    "pipeline.tasks.fusion": "execution.operations.fusion",
    **{
        f"pipeline.tasks.{name}": f"execution.pipeline.{name}"
        for name in (
            *("files", "job_stages", "joins", "keys", "outputs", "program"),
            *("sampling", "side_inputs", "sorting"),
        )
    },
}
"""The current name of each moved module or package, by its former name.

A package's entry also covers its modules, unless they have an entry of their own. If a module moves
again, update its entry and add the new one above it, because cache keys use the last entry.
"""

_ORIGINAL_NAMES = {current: former for former, current in MOVED_MODULES.items()}


def _translate(module_name: str, table: dict[str, str]) -> str:
    """Translate a module's name by replacing its longest prefix that is a key of ``table``."""
    if not module_name.startswith(_PREFIX):
        return module_name
    name = module_name.removeprefix(_PREFIX)
    prefix = name
    while prefix:
        if prefix in table:
            return _PREFIX + table[prefix] + name.removeprefix(prefix)
        prefix = prefix.rpartition(".")[0]
    return module_name


def original_name_of(module_name: str) -> str:
    """Return the name that a module had before it moved, or its own name if it never did."""
    return _translate(module_name, _ORIGINAL_NAMES)


def serve_former_names(module_name: str) -> None:
    """Add a ``__getattr__`` to a module that resolves its former names and submodules."""
    locations = FORMER_NAMES.get(module_name.removeprefix(_PREFIX), {})

    def __getattr__(name: str) -> object:
        if f"{module_name}.{name}".removeprefix(_PREFIX) in MOVED_MODULES:
            return importlib.import_module(f"{module_name}.{name}")
        if name not in locations:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        module, current_name = locations[name]
        return getattr(importlib.import_module(_PREFIX + module), current_name)

    vars(sys.modules[module_name])["__getattr__"] = __getattr__


def _forward_attributes(module: ModuleType, target: ModuleType) -> None:
    """Forward attribute lookups from the stub ``module`` to the moved package ``target``."""

    def __getattr__(name: str) -> object:
        if name == "__all__":
            public = [name for name in vars(target) if not name.startswith("_")]
            return getattr(target, name, public)

        # A submodule might have moved separately from its package. Raising AttributeError makes the
        # import system look up the submodule by its full name.
        is_moved_submodule = f"{module.__name__}.{name}".removeprefix(_PREFIX) in MOVED_MODULES
        if is_moved_submodule or name.startswith("__"):
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return getattr(target, name)

    vars(module)["__getattr__"] = __getattr__


def install_finder() -> None:
    """Make the former modules importable. The finder comes last, so it hides no real module."""
    sys.meta_path.append(_FormerModuleFinder())


class _FormerModuleFinder:
    """Finds and loads the listed modules that no longer exist (see :mod:`importlib.abc`)."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        if name.removeprefix(_PREFIX) not in FORMER_NAMES and not self._has_moved(name):
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary, empty module."""

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name.removeprefix(_PREFIX) in FORMER_NAMES:
            serve_former_names(name)
            return
        target = importlib.import_module(_translate(name, MOVED_MODULES))
        if hasattr(target, "__path__"):
            # An alias of a package would load second copies of its modules under the former names.
            _forward_attributes(module, target)
        else:
            # Both names refer to one module, so that patching the former path has an effect.
            sys.modules[name] = target

    def _has_moved(self, name: str) -> bool:
        # This import is slow, and most processes never look for a former name.
        from importlib.util import find_spec

        current_name = _translate(name, MOVED_MODULES)
        return current_name != name and find_spec(current_name) is not None
