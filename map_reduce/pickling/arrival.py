"""Prepare a worker process for a job's functions.

Before the functions are unpickled, their *cargo* is loaded, which the client has made
(``shipping/functions.py``)::

    settings       environment, argv, import path            (environment.py, changes.py)
    finder         serves the sources that came, before any other
    imports        of the modules that the script had loaded, in its order
    settings       all of them: the script may have changed what its modules set
    changes        of installed packages, as soon as these are imported      (changes.py)
    state          of the user's modules, as it was in the script            (restoring.py)

So the user's modules are really imported here. Objects that they create on import exist, such as a
lock, a registry or a connection, and functions and classes are found by name. ``__file__`` is the
path on the script's machine.

An import that worked in the script can fail here, because this node lacks a package or a file. Then
only the statement that failed is skipped. The state contains the data that it would have made. If
code needs anything else from it, ``Here.explain`` says why it is missing.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import io
import linecache
import marshal
import os
import pickle
import sys
import types
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.pickling import changes, markers, process_settings, rebuild
from map_reduce.pickling.rebuild import HERE, Problem
from map_reduce.util import environment
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from cloudpickle import cloudpickle as machinery

    from map_reduce.pickling import pickler, restoring
else:
    machinery = Late("cloudpickle.cloudpickle")
    pickler = Late("map_reduce.pickling.pickler")
    restoring = Late("map_reduce.pickling.restoring")

FUTURE_FLAGS = 0x1FF0000  # flags of code objects that ``from __future__ import`` sets


class ModuleSource(NamedTuple):
    """A module as it is sent to nodes."""

    name: str
    file: str | None
    folders: Sequence[str] | None
    """The folders of a package's modules; None for other modules."""
    code: bytes
    """Marshalled and compressed; empty for a namespace package, and if there are ``contents``."""
    text: bytes
    """Compressed source text; empty if there is none."""
    contents: Mapping[str, bytes]
    """Pickled values by name, if no source file can make the module."""
    is_loaded: bool
    """Whether the script had imported it."""


class Cargo(NamedTuple):
    """Everything that a job's functions need to be loaded and to run."""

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


def arrive(cargo: bytes) -> None:
    """Load everything that a job's functions need, before they are unpickled. Pickles call this
    function; it does nothing in other processes than workers, such as a client."""
    if HERE.is_worker:
        _take_in(pickle.loads(cargo))


def arrive_sharing(cargo: bytes) -> None:
    """Do what :func:`arrive` does, for functions that share objects with the user's modules. Other
    processes than workers get copies of these objects."""
    if HERE.is_worker:
        arrive(cargo)
    else:
        HERE.restorer = restoring.Restorer(pickle.loads(cargo).state)


def shared(reference: Any) -> Any:
    """Return an object of the state that has just arrived. Pickles call this function."""
    return HERE.restorer.shared(reference)


def _take_in(cargo: Cargo) -> None:
    main = types.ModuleType("__main__")
    vars(main).update(cargo.main)
    main.__spec__ = spec_of_main(cargo.sources)
    sys.modules["__main__"] = main
    files = {source.name: source.file for source in cargo.sources}
    HERE.begin(main, files, is_private=cargo.is_private)
    HERE.variables = {} if cargo.is_private else cargo.variables
    environment.set_variables(cargo.variables, whole=cargo.is_private)
    process_settings.begin_settings(cargo.settings)
    for file, pieces in cargo.lines.items():
        show(file, _spread(pieces))
    if cargo.sources:
        sys.meta_path.insert(0, Finder(cargo.sources))
    process_settings.prepare_django(cargo.settings)
    if cargo.sources:
        if (added := cargo.installed.get("builtins")) is not None:  # modules can use these names
            changes.change_installed({"builtins": added})
        with process_settings.own_randomness():
            for source in cargo.sources:
                if source.is_loaded:
                    importlib.import_module(source.name)
    process_settings.complete_settings(cargo.settings)
    changes.change_installed(cargo.installed)
    for name, changed in cargo.changes.items():
        changes.apply(sys.modules[name], changed)
    if cargo.state is not None:
        HERE.restorer = restoring.Restorer(cargo.state)
        HERE.restorer.restore()
    for pickled in cargo.rest:
        try:
            rest = pickle.loads(pickled)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001, S112  code that uses these names gets a NameError
            continue
        for name, value in rest.items():
            vars(main).setdefault(name, value)


class _Retrying(pickle._Unpickler):
    """Keeps what it was doing when it failed."""

    stack: list[Any]
    metastack: list[list[Any]]

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return id if found in (arrive, arrive_sharing) else found  # that was done


def variable_at_fault(functions: bytes) -> str:
    """Return the name of the variable whose value does not unpickle here; "" if it is something
    else that fails."""
    retrying = _Retrying(io.BytesIO(functions))
    try:
        retrying.load()
    except (Exception, SystemExit):  # noqa: BLE001  a user's __setstate__ can raise anything
        unfinished = [part for parts in (*retrying.metastack, retrying.stack) for part in parts]
        for at in range(len(unfinished) - 1, -1, -1):
            before, after = unfinished[:at], unfinished[at + 1 :]
            if unfinished[at] is rebuild.fill_function and len(after) > 3:
                names = machinery._extract_code_globals(after[0].__code__)
                return next((one for one in after[:0:-1] if type(one) is str and one in names), "")
            if unfinished[at] is rebuild.fill_cell:
                code = next(one for one in reversed(before) if isinstance(one, types.CodeType))
                cells = [one for one in before[before.index(code) :] if type(one) is types.CellType]
                return str(code.co_freevars[len(cells) - 1])
    return ""


def imported(known: int) -> tuple[tuple[str, ...], dict[str, str | None]]:
    """Return which modules this process has imported since it had ``known`` ones, without those
    that came with the job, and the job's environment variables.

    There are none if a module of the job hides one of this node, because packages can import it."""
    names = [name for name in [*sys.modules][known:] if name not in HERE.files]
    for name, file in HERE.files.items():
        here = None if "." in name else importlib.machinery.PathFinder.find_spec(name)
        if here is not None and here.origin != file:
            names = []
    return tuple(names), dict(HERE.variables)


def show(file: str, lines: list[str]) -> None:
    """Show these lines in tracebacks, whatever file has this name on this machine."""
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)


def _spread(pieces: Sequence[tuple[int, str]]) -> list[str]:
    """Return the lines of a text in which each piece has its own line numbers."""
    lines: list[str] = []
    for first, text in pieces:
        piece = text.splitlines(keepends=True)
        last = first - 1 + len(piece)
        lines += ["\n"] * (last - len(lines))
        lines[first - 1 : last] = piece
    return lines


class Finder:
    """Finds the modules that came with a job (see :class:`importlib.abc.MetaPathFinder`)."""

    def __init__(self, sources: Sequence[ModuleSource]) -> None:
        self._sources = {source.name: source for source in sources}
        for source in sources:
            # The script had its own module instead of one of Python's or of this library's.
            sys.modules.pop(source.name, None)

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        source = self._sources.get(fullname)
        if source is None:
            return None
        is_namespace = source.folders is not None and source.file is None
        loader = None if is_namespace else Loader(source)
        spec = importlib.machinery.ModuleSpec(fullname, loader, origin=source.file)
        spec.has_location = source.file is not None
        if source.folders is not None:
            spec.submodule_search_locations = list(source.folders)
        return spec


class Loader(importlib.machinery.SourceFileLoader):
    """Makes a module from the sent source. Data files beside it are read on this machine."""

    def __init__(self, source: ModuleSource) -> None:
        super().__init__(source.name, source.file or "")
        self._source = source

    def get_source(self, fullname: str) -> str | None:
        text = self._source.text
        return zlib.decompress(text).decode() if text else None

    def get_code(self, fullname: str) -> types.CodeType | None:
        code = self._source.code
        return marshal.loads(zlib.decompress(code)) if code else None

    def exec_module(self, module: types.ModuleType) -> None:
        source = self._source
        text = self.get_source(source.name)
        if text is not None and source.file is not None:
            show(source.file, text.splitlines(keepends=True))
        for name, pickled in source.contents.items():
            vars(module)[name] = pickle.loads(pickled)
        code = self.get_code(source.name)
        if code is None:
            return
        try:
            exec(code, vars(module))
        except (Exception, SystemExit) as error:
            if not source.is_loaded or text is None:
                raise  # the script would have got the same error
            self._go_on(module, code, text, error)
        if not source.is_loaded:
            markers.register_by_name(module)

    def _go_on(
        self, module: types.ModuleType, code: types.CodeType, text: str, error: BaseException
    ) -> None:
        """Run the statements after the one that failed."""
        import ast

        line = _line_in(code, error)
        self._note(line, error)
        flags = code.co_flags & FUTURE_FLAGS
        for statement in ast.parse(text).body:
            decorators = getattr(statement, "decorator_list", ())
            if min([statement.lineno, *(above.lineno for above in decorators)]) <= line:
                continue
            alone = ast.Module([statement], [])
            try:
                exec(compile(alone, code.co_filename, "exec", flags, True), vars(module))
            except (Exception, SystemExit) as another:  # noqa: BLE001  see the module's docstring
                self._note(statement.lineno, another)

    def _note(self, line: int, error: BaseException) -> None:
        file = os.path.basename(self._source.file or self._source.name)
        HERE.problems.append(Problem(file, line, f"{type(error).__name__}: {error}"))


def _line_in(code: types.CodeType, error: BaseException) -> int:
    """Return the line of a module at which running it has failed."""
    traceback = error.__traceback__
    while traceback is not None:
        if traceback.tb_frame.f_code is code:
            return traceback.tb_lineno
        traceback = traceback.tb_next
    return 0


# ----------------------------------------------------------------------
# Processes that user code starts with ``multiprocessing`` ("spawn" and "forkserver").
#
# ``multiprocessing`` gives such a process the path of the script, and runs the script again to get
# its functions. A node may not have this file, or may have another version of it. So the process
# gets the contents of the job instead: the user's modules, and ``__main__`` as it is in the worker
# process.
#
# ``multiprocessing`` pickles the name of the module from which ``__main__`` was made.
# :class:`_Origin` is such a name, and pickles as a call of :func:`_begin`.


_OF_MODULE = ("__name__", "__doc__", "__package__", "__file__")


def spec_of_main(sources: Sequence[ModuleSource]) -> importlib.machinery.ModuleSpec:
    """Return the value of ``__main__.__spec__`` for a process with these modules of the user."""
    return importlib.machinery.ModuleSpec(_Origin(sources), None)


class _Origin(str):
    _sources: Sequence[ModuleSource]

    def __new__(cls, sources: Sequence[ModuleSource]) -> _Origin:
        origin = super().__new__(cls, "the script of a job")
        origin._sources = sources
        return origin

    def __reduce__(self) -> Any:
        main = vars(HERE.main)
        about = {name: main[name] for name in _OF_MODULE if name in main}
        defined = {name: value for name, value in [*main.items()] if not name.startswith("__")}
        return _begin, (about, tuple(self._sources), _pickled(defined))


def _pickled(defined: Mapping[str, Any]) -> Sequence[bytes]:
    """Return one pickle, so that objects stay shared; or else one for each object that pickles."""
    try:
        return [pickler.dump_bytes(defined, pickler.Pickler)]
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        if len(defined) < 2:
            return []
        return [part for name in defined for part in _pickled({name: defined[name]})]


def _begin(
    about: Mapping[str, Any], sources: Sequence[ModuleSource], defined: Sequence[bytes]
) -> str:
    """Give this process the modules and objects of the job."""
    main = types.ModuleType("__main__")
    vars(main).update(about)
    main.__spec__ = spec_of_main(sources)
    sys.modules["__main__"] = main
    HERE.be_a_worker()
    HERE.begin(main, {source.name: source.file for source in sources}, is_private=HERE.is_private)
    if sources:
        sys.meta_path.insert(0, Finder(sources))
    for pickled in defined:
        vars(main).update(pickle.loads(pickled))
    return main.__spec__.name
