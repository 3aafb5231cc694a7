"""Prepares a worker process for a job's functions.

Before the functions are unpickled, their *code bundle* is loaded, which the client has made
(``shipping/bundle.py``). The steps are::

    folder         the script's working folder, if the node sees it          (working_folder.py)
    settings       environment, argv, import path                            (process_settings.py)
    finder         serves the sources in the bundle, before any other        (module_loader.py)
    imports        of the modules that the script had loaded, in its order
    settings       all of them: the script may have changed what its modules set
    changes        of installed packages, as soon as these are imported      (changes.py)
    comparison     of the variables of an installed command                  (comparison.py)
    state          of the user's modules, as it was in the script            (restoring.py)

A worker of a ``Pool`` loads further bundles. These add what is missing, and change nothing else.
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

from map_reduce._legacy import serve_former_names
from map_reduce.pickling import buffers, changes, process_settings, rebuild, working_folder
from map_reduce.pickling.module_loader import BundleFinder, ModuleSource, cache_source_lines
from map_reduce.pickling.process_state import PROCESS, PreparationError
from map_reduce.pickling.stand_ins import install_stand_in, installed_stand_ins
from map_reduce.pickling.subprocesses import make_main_spec
from map_reduce.util import environment


class CodeBundle(NamedTuple):
    """Everything that a job's functions need to be loaded and to run. Stored pickles contain the
    fields in this order."""

    main: Mapping[str, Any]
    """Attributes of the script's ``__main__``."""
    lines: Mapping[str, Sequence[tuple[int, str]]]
    """Source lines of code that is sent by value: by file, pieces with their first line numbers."""
    settings: Mapping[str, Any]
    sources: Sequence[ModuleSource]
    """Modules that the script had imported come first, in its order."""
    changes: Mapping[str, Mapping[str, Any]]
    """Changes by module (``changes.py``). Only stored pickles without ``state`` have any."""
    rest: Sequence[bytes] = ()
    """Pickled dicts of the script's globals, if its functions look them up by name."""
    variables: Mapping[str, str | None] = {}
    is_private: bool = False
    """Whether ``variables`` are the whole environment; see ``util/environment.py``."""
    installed: Mapping[str, Mapping[str, Any]] = {}
    """Changes of installed modules."""
    state: Any = None
    """The state of the user's modules; see ``state.py``."""
    stand_ins: Mapping[str, str] = {}
    """Packages that are imported in the place of others; see ``stand_ins.py``."""
    import_sites: tuple[tuple[str, int], ...] = ()
    """The modules and lines whose import has started the job, or a job that has led to it."""


def arrive(bundle: bytes) -> None:
    """Load everything that a job's functions need, before they are unpickled. Pickles call this
    function; it does nothing in other processes than workers, such as a client."""
    if PROCESS.is_worker:
        _load_bundle(pickle.loads(bundle))


def arrive_sharing(bundle: bytes) -> None:
    """Do what :func:`arrive` does, for functions that share objects with the user's modules. Other
    processes than workers get copies of these objects."""
    if PROCESS.is_worker:
        arrive(bundle)
    else:
        from map_reduce.pickling import restoring

        PROCESS.restorer = restoring.Restorer(pickle.loads(bundle).state)


def load_packed(packed: bytearray) -> Any:
    """Load functions that come with large arrays (``buffers.py``). Pickles call this function."""
    pickled, own_buffers = buffers.unpack(memoryview(packed))
    return pickle.loads(pickled, buffers=own_buffers)


def get_shared_object(reference: Any) -> Any:
    """Return an object of the state that has just arrived. Pickles call this function."""
    return PROCESS.restorer.shared(reference)


def _prepare_process(bundle: CodeBundle) -> None:
    """Do the steps that neither run the user's code nor unpickle the user's objects."""
    main = types.ModuleType("__main__")
    vars(main).update(bundle.main)
    main.__spec__ = make_main_spec(bundle.sources)
    sys.modules["__main__"] = main
    files = {source.name: source.file for source in bundle.sources}
    PROCESS.begin(main, files, is_private=bundle.is_private)
    PROCESS.variables = {} if bundle.is_private else bundle.variables
    if (stamp := bundle.settings.get("folder")) is not None:  # earlier releases send none
        _enter_folder(stamp)
    PROCESS.warning_filters = bundle.settings.get("warnings", ())
    PROCESS.generator_notes = bundle.settings.get("generators", ())
    environment.set_variables(bundle.variables, whole=bundle.is_private)
    process_settings.apply_early_settings(bundle.settings)
    PROCESS.lines = {}
    _serve_sources(bundle)


def _prepare_addition(bundle: CodeBundle, kept: set[str]) -> CodeBundle:
    """Do the same for a further bundle, and return it without the parts that are here already."""
    from map_reduce.pickling.log_settings import without_changed

    for source in bundle.sources:
        if source.name in kept:  # a module without a file has only the values that were needed
            namespace = vars(sys.modules[source.name])
            for name in source.contents.keys() - namespace.keys():
                namespace[name] = pickle.loads(source.contents[name])
    sources = [source for source in bundle.sources if source.name not in kept]
    PROCESS.files = {**PROCESS.files, **{source.name: source.file for source in sources}}
    # Imports must not undo the settings of the initializer, or add the script's handlers again.
    settings = {**bundle.settings, **process_settings.capture_settings()}
    settings["logging"] = bundle.settings["logging"] and without_changed(bundle.settings["logging"])
    installed = dict(
        one for one in bundle.installed.items() if one not in PROCESS.installed_changes
    )
    bundle = bundle._replace(sources=sources, settings=settings, installed=installed)
    _serve_sources(bundle)
    return bundle


def _serve_sources(bundle: CodeBundle) -> None:
    for file, pieces in bundle.lines.items():
        PROCESS.lines.setdefault(file, set()).update(pieces)
        cache_source_lines(file, _place_lines(sorted(PROCESS.lines[file])))
    if bundle.sources:
        sys.meta_path.insert(0, BundleFinder(bundle.sources))


def _load_bundle(bundle: CodeBundle) -> None:
    kept: set[str] = set()
    PROCESS.import_sites = bundle.import_sites
    try:
        if PROCESS.adds_bundles:
            kept = PROCESS.files.keys() & sys.modules.keys()
            bundle = _prepare_addition(bundle, kept)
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
        if (added := bundle.installed.get("builtins")) is not None:  # modules can use these names
            changes.change_installed({"builtins": added})
        names = [source.name for source in bundle.sources if source.is_loaded]
        PROCESS.is_importing = True
        with (
            process_settings.preserve_randomness(has_run_user_code=PROCESS.holds_values),
            process_settings.keeping_shared_files(bundle.settings),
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
        changes.change_installed(bundle.installed)
    else:
        from map_reduce.pickling import comparison

        comparison.change_and_compare(bundle.installed, digests)
    for name, changed in bundle.changes.items():
        changes.apply(sys.modules[name], changed)
    if bundle.state is not None:
        from map_reduce.pickling import restoring

        PROCESS.restorer = restoring.Restorer(bundle.state)
        PROCESS.restorer.restore(kept)
    for pickled in bundle.rest:
        try:
            rest = pickle.loads(pickled)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001, S112  code that uses these names gets a NameError
            continue
        for name, value in rest.items():
            vars(PROCESS.main).setdefault(name, value)


def _enter_folder(stamp: working_folder.FolderStamp) -> None:
    problem = working_folder.enter_folder(stamp)
    if problem and PROCESS.node:  # a replay just stays in the folder of its command
        from map_reduce.pickling import relative_paths

        PROCESS.folder_problem, PROCESS.node_folder = problem, working_folder.current_folder()
        relative_paths.watch_relative_paths()


class _InspectableUnpickler(pickle._Unpickler):
    """An unpickler whose stack can be read after it has failed."""

    stack: list[Any]
    metastack: list[list[Any]]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return id if found in (arrive, arrive_sharing) else found  # that was done


def find_unloadable_variable(functions: bytes, own_buffers: Sequence[memoryview] = ()) -> str:
    """Return the name of the variable whose value does not unpickle here; "" if it is something
    else that fails."""
    unpickler = _InspectableUnpickler(io.BytesIO(functions), buffers=own_buffers)
    try:
        unpickler.load()
    except (Exception, SystemExit):  # noqa: BLE001  a user's __setstate__ can raise anything
        from map_reduce.util.bytecode import global_names

        unfinished = [part for parts in (*unpickler.metastack, unpickler.stack) for part in parts]
        for at in range(len(unfinished) - 1, -1, -1):
            before = unfinished[:at]
            after = unfinished[at + 1 :]
            if unfinished[at] is rebuild.fill_function and len(after) > 3:
                names = global_names(after[0].__code__)
                return next(
                    (item for item in after[:0:-1] if type(item) is str and item in names), ""
                )
            if unfinished[at] is rebuild.fill_cell:
                code = next(item for item in reversed(before) if isinstance(item, types.CodeType))
                cells = [
                    item for item in before[before.index(code) :] if type(item) is types.CellType
                ]
                return str(code.co_freevars[len(cells) - 1])
    return ""


def imported_packages(count: int) -> tuple[tuple[str, ...], dict[str, str | None]]:
    """Return which modules this process has imported since it had ``count`` ones, without those
    that came with the job, and the job's environment variables.

    There are none if a module of the job hides one of this node, because packages can import it."""
    names = [name for name in [*sys.modules][count:] if name not in PROCESS.files]
    stand_ins = installed_stand_ins()
    names = [name for name in names if name.partition(".")[0] not in stand_ins]
    for name, file in PROCESS.files.items():
        local_spec = None if "." in name else importlib.machinery.PathFinder.find_spec(name)
        if local_spec is not None and local_spec.origin != file:
            names = []
    return tuple(names), dict(PROCESS.variables)


def _place_lines(pieces: Sequence[tuple[int, str]]) -> list[str]:
    """Return the lines of a text in which each piece has its own line numbers."""
    lines: list[str] = []
    for first, text in pieces:
        piece = text.splitlines(keepends=True)
        last = first - 1 + len(piece)
        lines += ["\n"] * (last - len(lines))
        lines[first - 1 : last] = piece
    return lines


serve_former_names(__name__)
