"""Prepares a worker process to run a job's functions.

Before a worker unpickles the functions, it loads their *code bundle*, which the client has built
(``shipping/bundle.py``). The steps are::

    folder         enter the script's working folder, if it is accessible    (working_folder.py)
    settings       set the environment, argv and the import path             (process_settings.py)
    finder         give the bundle's sources priority over other modules     (module_loader.py)
    imports        import the script's modules, in the script's order
    settings       apply the rest, overriding what the imports have set
    changes        patch installed packages as soon as they are imported     (changes.py)
    comparison     compare the variables of an installed command             (comparison.py)
    state          restore the script's state of the user's modules          (restoring.py)

A ``Pool`` worker can load additional bundles. They only add what the worker is missing.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import io
import pickle
import sys
import types
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.pickling import buffers, changes, process_settings, rebuild, working_folder
from map_reduce.pickling.changes import ModuleChanges
from map_reduce.pickling.module_loader import BundleFinder, ModuleSource, cache_source_lines
from map_reduce.pickling.process_state import PROCESS, PreparationError
from map_reduce.pickling.stand_ins import install_stand_in, installed_stand_ins
from map_reduce.pickling.subprocesses import make_main_spec
from map_reduce.util import environment


class CodeBundle(NamedTuple):
    """The modules, state and settings that a worker needs to load and run a job's functions."""

    main: Mapping[str, Any]
    """Attributes of the script's ``__main__``."""
    lines: Mapping[str, Sequence[tuple[int, str]]]
    """Source of the code that is sent by value, as (first line number, text) pairs per file."""
    settings: Mapping[str, Any]
    sources: Sequence[ModuleSource]
    """The user's modules. Those that the script has imported come first, in import order."""
    changes: ModuleChanges
    """Changes per module (``changes.py``). Only used by old pickles that have no ``state``."""
    rest: Sequence[bytes] = ()
    """Pickled dicts of the script's globals, for functions that look up globals dynamically."""
    variables: Mapping[str, str | None] = {}
    is_private: bool = False
    """Whether ``variables`` is the complete environment; see ``util/environment.py``."""
    installed: ModuleChanges = {}  # noqa: RUF012  the type is a read-only mapping
    """The script's changes to installed modules, by module name."""
    state: Any = None
    """The state of the user's modules; see ``state.py``."""
    stand_ins: Mapping[str, str] = {}
    """Maps import names to the packages that are imported instead; see ``stand_ins.py``."""
    import_sites: tuple[tuple[str, int], ...] = ()
    """The (module, line) of each import in progress when this job or a parent job was started."""


def arrive(bundle: bytes) -> None:
    """Load a pickled code bundle, so that the job's functions can be unpickled afterwards.

    Called during unpickling. It does nothing outside a worker, for example in a client.
    """
    if PROCESS.is_worker:
        _load_bundle(pickle.loads(bundle))


def arrive_sharing(bundle: bytes) -> None:
    """Like :func:`arrive`, but for functions that share objects with the user's modules.

    Outside a worker, the functions get copies of the shared objects.
    """
    if PROCESS.is_worker:
        arrive(bundle)
    else:
        from map_reduce.pickling import restoring

        PROCESS.restorer = restoring.Restorer(pickle.loads(bundle).state)


def load_packed(packed: bytearray) -> Any:
    """Load functions that were packed with out-of-band buffers. Called during unpickling."""
    pickled, own_buffers = buffers.unpack(memoryview(packed))
    return pickle.loads(pickled, buffers=own_buffers)


def get_shared_object(reference: Any) -> Any:
    """Return an object from the most recently loaded module state. Called during unpickling."""
    return PROCESS.restorer.shared(reference)


def _prepare_process(bundle: CodeBundle) -> None:
    """Run the setup steps that neither execute user code nor unpickle the user's objects."""
    main = types.ModuleType("__main__")
    vars(main).update(bundle.main)
    main.__spec__ = make_main_spec(bundle.sources)
    sys.modules["__main__"] = main
    # multiprocessing creates this alias on import, and a preloaded package may have imported it.
    if "__mp_main__" in sys.modules:
        sys.modules["__mp_main__"] = main
    files = {source.name: source.file for source in bundle.sources}
    PROCESS.begin(main, files, is_private=bundle.is_private)
    PROCESS.variables = {} if bundle.is_private else bundle.variables
    PROCESS.folder_entries = bundle.settings.get("folder_entries", frozenset())
    if (stamp := bundle.settings.get("folder")) is not None:
        _enter_folder(stamp)
    PROCESS.warning_filters = bundle.settings.get("warnings", ())
    PROCESS.generator_flags = bundle.settings.get("generators", ())
    environment.set_variables(bundle.variables, whole=bundle.is_private)
    process_settings.apply_early_settings(bundle.settings)
    PROCESS.lines = {}
    _install_sources(bundle)


def _prepare_additional_bundle(bundle: CodeBundle, kept: set[str]) -> CodeBundle:
    """Prepare for an additional bundle, and return it without the parts that are already loaded."""
    from map_reduce.pickling.log_settings import omit_changed_loggers

    for source in bundle.sources:
        # For a module without a file, earlier bundles sent only the values that they needed.
        if source.name in kept:
            namespace = vars(sys.modules[source.name])
            for name in source.contents.keys() - namespace.keys():
                namespace[name] = pickle.loads(source.contents[name])
    sources = [source for source in bundle.sources if source.name not in kept]
    PROCESS.files = {**PROCESS.files, **{source.name: source.file for source in sources}}
    # The imports must not undo the initializer's settings or add the script's log handlers again.
    settings = {**bundle.settings, **process_settings.capture_settings()}
    settings["logging"] = bundle.settings["logging"] and omit_changed_loggers(
        bundle.settings["logging"]
    )
    installed = dict(
        entry for entry in bundle.installed.items() if entry not in PROCESS.installed_changes
    )
    bundle = bundle._replace(sources=sources, settings=settings, installed=installed)
    _install_sources(bundle)
    return bundle


def _install_sources(bundle: CodeBundle) -> None:
    for file, pieces in bundle.lines.items():
        PROCESS.lines.setdefault(file, set()).update(pieces)
        cache_source_lines(file, _assemble_lines(sorted(PROCESS.lines[file])))
    if bundle.sources:
        sys.meta_path.insert(0, BundleFinder(bundle.sources))


def _load_bundle(bundle: CodeBundle) -> None:
    kept: set[str] = set()
    PROCESS.import_sites = bundle.import_sites
    try:
        if PROCESS.adds_bundles:
            kept = PROCESS.files.keys() & sys.modules.keys()
            bundle = _prepare_additional_bundle(bundle, kept)
        else:
            _prepare_process(bundle)
    except MemoryError:
        raise
    except Exception as error:
        raise PreparationError(f"a worker could not be prepared for the job: {error!r}") from error
    for name, package in bundle.stand_ins.items():
        install_stand_in(name, package)
    if not PROCESS.adds_bundles:
        process_settings.prepare_django(bundle.settings)
    if bundle.sources:
        # Patch builtins first, because the modules can use the added names at import time.
        if (added := bundle.installed.get("builtins")) is not None:
            changes.patch_installed_modules({"builtins": added})
        names = [source.name for source in bundle.sources if source.is_loaded]
        PROCESS.is_importing = True
        with (
            process_settings.preserve_randomness(has_run_user_code=PROCESS.holds_values),
            process_settings.protect_shared_files(bundle.settings),
        ):
            if bundle.state and (earlier := [n for n in names if n in PROCESS.earlier_modules]):
                from map_reduce.pickling import restoring

                restoring.Restorer(bundle.state).import_again(earlier, kept)
            for name in names:
                importlib.import_module(name)
        PROCESS.is_importing = False
    if bundle.sources or not PROCESS.adds_bundles:
        process_settings.apply_remaining_settings(bundle.settings)
    PROCESS.installed_changes += bundle.installed.items()
    if (digests := bundle.settings.get("command")) is None:
        changes.patch_installed_modules(bundle.installed)
    else:
        from map_reduce.pickling import comparison

        comparison.patch_and_compare_modules(bundle.installed, digests)
    for name, changed in bundle.changes.items():
        changes.apply(sys.modules[name], changed)
    if bundle.state is not None:
        from map_reduce.pickling import restoring

        PROCESS.restorer = restoring.Restorer(bundle.state)
        PROCESS.restorer.restore(kept)
    # Like a forked process, a pool's worker ignores the mocks that start after the pool.
    if bundle.settings.get("mocks_open") and not PROCESS.adds_bundles:
        from map_reduce.pickling import mocked_open

        mocked_open.guard_open()
    for pickled in bundle.rest:
        try:
            rest = pickle.loads(pickled)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001, S112  code that uses these names raises NameError
            continue
        for name, value in rest.items():
            vars(PROCESS.main).setdefault(name, value)


def _enter_folder(stamp: working_folder.FolderStamp) -> None:
    problem = working_folder.enter_folder(stamp)
    # A replay has no node, and simply stays in the folder in which the command was run.
    if problem and PROCESS.node:
        from map_reduce.pickling import relative_paths

        PROCESS.folder_problem, PROCESS.node_folder = problem, working_folder.current_folder()
        relative_paths.watch_relative_paths()
    if PROCESS.node:
        working_folder.track_folder_changes()


class _InspectableUnpickler(pickle._Unpickler):
    """An unpickler whose stack can be inspected after a failure."""

    stack: list[Any]
    metastack: list[list[Any]]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        # The bundle is already loaded, so replace the functions that load it with a no-op.
        return id if found in (arrive, arrive_sharing) else found


def find_unloadable_variable(functions: bytes, own_buffers: Sequence[memoryview] = ()) -> str:
    """Return the name of the variable that fails to unpickle, or "" if no variable is at fault."""
    unpickler = _InspectableUnpickler(io.BytesIO(functions), buffers=own_buffers)
    try:
        unpickler.load()
    except (Exception, SystemExit):  # noqa: BLE001  a user's __setstate__ can raise anything
        from map_reduce.analysis.bytecode import global_names

        stack = [part for parts in (*unpickler.metastack, unpickler.stack) for part in parts]
        # Search from the top of the stack for the function or cell that was being filled.
        for index in range(len(stack) - 1, -1, -1):
            before = stack[:index]
            after = stack[index + 1 :]
            if stack[index] is rebuild.fill_function and len(after) > 3:
                names = global_names(after[0].__code__)
                return next(
                    (item for item in after[:0:-1] if type(item) is str and item in names), ""
                )
            if stack[index] is rebuild.fill_cell:
                code = next(item for item in reversed(before) if isinstance(item, types.CodeType))
                cells = [
                    item for item in before[before.index(code) :] if type(item) is types.CellType
                ]
                return str(code.co_freevars[len(cells) - 1])
    return ""


def imported_packages(count: int) -> tuple[tuple[str, ...], dict[str, str | None]]:
    """Return the modules imported after the first ``count``, and the job's environment variables.

    Modules that were sent with the job are omitted. If one of them shadows a module on this node,
    no modules are returned at all, because any package could have imported the shadowing module.
    """
    names = [name for name in [*sys.modules][count:] if name not in PROCESS.files]
    stand_ins = installed_stand_ins()
    names = [name for name in names if name.partition(".")[0] not in stand_ins]
    for name, file in PROCESS.files.items():
        local_spec = None if "." in name else importlib.machinery.PathFinder.find_spec(name)
        if local_spec is not None and local_spec.origin != file:
            names = []
    return tuple(names), dict(PROCESS.variables)


def _assemble_lines(pieces: Sequence[tuple[int, str]]) -> list[str]:
    """Return a file's lines, with each source fragment at its original line number."""
    lines: list[str] = []
    for first, text in pieces:
        fragment = text.splitlines(keepends=True)
        last = first - 1 + len(fragment)
        lines += ["\n"] * (last - len(lines))
        lines[first - 1 : last] = fragment
    return lines
