"""Lets stored pickles find functions and classes of this library under their former names.

A pickle refers to a function or class by its module and name. Data folders, job histories and the
files for ``map-reduce replay`` keep pickles across upgrades, so every name that an earlier version
could write has to stay loadable. :data:`FORMER_NAMES` says where each of them is today.

To resolve a name, pickle imports the module and reads the attribute. So a former name is served by
the ``__getattr__`` of its former module (:func:`serve_former_names`). A module that still exists
calls that function itself; one that no longer exists is made, empty, when it is imported.

If you move or rename something that pickles refer to, add its former name to the table. A module
that moves as a whole goes into :data:`MOVED_MODULES`. The keys of the cache then keep its first
name (:func:`first_name_of`), so that stored results are still found.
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
    """Return table entries for names that are in ``module`` today, unchanged or renamed."""
    return {old: (module, new) for old, new in ({name: name for name in names} | renamed).items()}


FORMER_NAMES: dict[str, dict[str, tuple[str, str]]] = {
    # Ready-made reducers, and their partial results.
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
"""The present module and name, by former module and name. All are inside ``map_reduce``."""


MOVED_MODULES = {
    "execution.steps": "execution.step_failures",
    "pipeline.plan": "execution.pipeline.plan",
    **{
        f"pipeline.tasks.{name}": f"execution.pipeline.{name}"
        for name in (
            *("files", "fusion", "job_stages", "joins", "keys", "outputs", "program"),
            *("sampling", "side_inputs", "sorting"),
        )
    },
}
"""The present name of each module that has moved with all its contents, by its former name."""

_FIRST_NAMES = {_PREFIX + present: _PREFIX + former for former, present in MOVED_MODULES.items()}


def first_name_of(module_name: str) -> str:
    """Return the name that a module had before it was moved; for any other module, its own."""
    return _FIRST_NAMES.get(module_name, module_name)


def serve_former_names(module_name: str) -> None:
    """Make a module answer to the names that the tables list for it."""
    former = module_name.removeprefix(_PREFIX)
    places = FORMER_NAMES.get(former, {})

    def __getattr__(name: str) -> object:
        if former in MOVED_MODULES and not name.startswith("__"):
            return getattr(importlib.import_module(_PREFIX + MOVED_MODULES[former]), name)
        if name not in places:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        module, present_name = places[name]
        return getattr(importlib.import_module(_PREFIX + module), present_name)

    vars(sys.modules[module_name])["__getattr__"] = __getattr__


def install_finder() -> None:
    """Make the former modules importable. The finder is asked last, so it hides no real module."""
    sys.meta_path.append(_FormerModuleFinder())


class _FormerModuleFinder:
    """Finds and loads the modules of the table that no longer exist (see :mod:`importlib.abc`)."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        former = name.removeprefix(_PREFIX)
        if former == name or not (former in FORMER_NAMES or former in MOVED_MODULES):
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make an ordinary, empty module."""

    def exec_module(self, module: ModuleType) -> None:
        serve_former_names(module.__name__)
