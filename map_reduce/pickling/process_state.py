"""Holds what this process knows about the job whose functions it has loaded."""

from __future__ import annotations

import contextlib
import importlib
import importlib.machinery
import os
import sys
import types
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.pickling.working_folder import as_relative_path, current_folder
from map_reduce.util import hints
from map_reduce.util.job_local import JobLocal, is_in_script

_DELETED = "a folder that was deleted"

_CAUSES_MAX = 10


class PreparationError(Exception):
    """This library has failed to prepare a worker for a job. That happens while the job's functions
    are unpickled, but is not their fault."""


class ImportFailure(NamedTuple):
    """A statement in a user's module that failed here, but not in the script."""

    file: str
    line: int
    text: str


class Replacement(NamedTuple):
    """A class or function that came with items, and has replaced the one that its module defines.
    The first four fields are the arguments of ``rebuild.find_or_define``."""

    module: str
    file: str | None
    qualname: str
    definition: bytes
    value: Any
    imported: Any


class ProcessState:
    """The state of an ordinary process, such as a client's, until it becomes a worker."""

    def __init__(self) -> None:
        self.is_worker = False
        self.node = ""
        """The address of the node that has started this process, if one has."""
        self.tell_node: Callable[[Any], None] = lambda message: None
        """Sends a frame to the node, if this is a worker."""
        self.restart_timeout: Callable[[float], None] = lambda delay_s: None
        """Restarts the timeout of a worker's attempt, this many seconds from now."""
        self.send_log_record: Callable[[bytes, str], None] | None = None
        """Sends a packed log record and its line to the node, if this is a worker."""
        self.mark_loading: Callable[[], contextlib.AbstractContextManager[None]]
        self.mark_loading = contextlib.nullcontext
        """Attributes a worker's output within the block to the loading of functions."""
        self.find_item_number: Callable[[], int | None] = lambda: None
        """Returns the number of the item for which a worker logs, or None."""
        self.memory_mb_max = 0
        """The memory limit of a worker's attempt in MiB; 0: no limit."""
        self.file_limits: dict[int, str] = {}
        """Describes a worker's limits for files, by the ``errno`` that each of them causes."""
        self.holds_values = False
        """Whether a ``per_worker`` function was called here."""
        self.defers_imports = False
        """Whether an initializer can run before the script's imports (``script_imports.py``)."""
        self.warning_filters: tuple[tuple[Any, ...], ...] = ()
        """The script's warning filters, unless they are the default ones."""
        self.adds_bundles = False
        """Whether a code bundle adds to the earlier ones, as in the workers of a ``Pool``."""
        self.earlier_modules: Sequence[str] = ()
        """The user's modules that the script had imported when it made that pool."""
        self.installed_changes: list[tuple[str, Mapping[str, Any]]] = []
        """The changes that the bundles have made to installed modules."""
        self.lines: dict[str, set[tuple[int, str]]] = {}
        """The pieces of source files that they have brought."""
        self.main = types.ModuleType("__main__")
        """The module in which a worker has the objects that the script defines."""
        self.filled: weakref.WeakSet[Any] = weakref.WeakSet()
        """Functions and classes that were sent by value and are complete."""
        self.script_classes: set[type] = set()
        """Those classes of them that came with the job's functions (``call_results.py``)."""
        self.kept_alive: list[Any] = []
        """Objects that the script keeps alive, to which its functions have weak references."""
        self.generator_notes: Sequence[str] = ()
        """What the random generators of the script have lost on their way
        (``random_warnings.py``)."""
        self.new_generators: list[Any] = []
        """The generators that were made here with new seeds, for global variables."""
        self.lost_seeds: list[Any] = []
        """Those of them that had a chosen seed in the script."""
        self._draw_watches: JobLocal[list[Callable[[], None]]] = JobLocal(list)
        self.write_memmaps: Callable[[], None] = lambda: None
        """Writes the changes of memmaps to their files, if any have arrived (``memmaps.py``)."""
        self.with_current_memmaps: Callable[[float], contextlib.AbstractContextManager[None]] | None
        self.with_current_memmaps = None
        """Surrounds each call of an executor, so that it sees what these files hold. It takes the
        time at which the call was submitted."""
        self.files: Mapping[str, str | None] = {}
        """Files of the modules that came with the job, by module name."""
        self.problems: list[ImportFailure] = []
        self.replaced: dict[tuple[str, str], Any] = {}
        """What installed modules had in place of the script's own functions and classes."""
        self.executed_classes: dict[str, Any] = {}
        """Classes that were made by running their statement, by identifier."""
        self.from_items: dict[int, Replacement] = {}
        """Classes and functions that came with items and replace those of a module, by ``id``."""
        self.restorer: Any = None
        """Has the objects of the user's modules for the functions that are being unpickled."""
        self.buffers: Sequence[memoryview] = ()
        """The memory of the large arrays that came with the functions (``buffers.py``)."""
        self.is_private = False
        """Whether this process has the script's environment variables."""
        self.variables: Mapping[str, str | None] = {}
        """Otherwise those that came with the job."""
        self.folder_problem = ""
        """Why this process could not enter the script's folder (``working_folder.py``)."""
        self.node_folder = ""
        """Then the folder in which it has stayed."""
        self.relative_path = ""
        """The first relative path that the functions have used there (``relative_paths.py``)."""
        self.is_importing = False
        """Whether the modules that the script had loaded are being imported."""
        self.import_sites: tuple[tuple[str, int], ...] = ()
        """The imports that have led to this worker's job (``CodeBundle.import_sites``)."""
        self.aliases: dict[str, str] = {}
        """This run's tokens, by those of earlier runs (``aliases.py``)."""
        self.provisional_classes: set[type] = set()
        """Classes that have the definition of an earlier run."""
        self.provisional_globals: set[str] = set()
        """Globals of the script that came with such definitions."""
        self.loading_earlier: set[type] = set()
        """Classes of which such a definition is being unpickled."""

    @property
    def draw_watches(self) -> list[Callable[[], None]]:
        """Each warns if a function has drawn from a generator that it should not use."""
        return self._draw_watches.get()

    def become_worker(self) -> None:
        """Note that this process only runs user code from now on."""
        self.is_worker = True

    def begin(
        self, main: types.ModuleType, files: Mapping[str, str | None], *, is_private: bool
    ) -> None:
        """Replace the state of the previous job with that of a new one."""
        self.is_private = is_private
        self.main = main
        self.files = files
        self.filled = weakref.WeakSet()
        self.kept_alive = []
        self.problems = []
        self.aliases = {}
        self.provisional_globals = set()
        self.loading_earlier = set()

    def same_module(self, name: str, file: str | None) -> types.ModuleType | None:
        """Return the module of this name if it comes from this file; import it if it is found
        here."""
        module = sys.modules.get(name)
        if module is None:
            if file is None or self._find_file(name) != file:
                return None
            module = importlib.import_module(name)
        return module if getattr(module, "__file__", None) == file else None

    def explain(self, error: BaseException | None) -> str:
        """Explain an error by what this process lacks, if that can be the reason; else return
        ""."""
        has_variables = self.is_private or is_in_script()
        if isinstance(error, KeyError) and not has_variables and _is_from_environ(error):
            return (
                f"the workers of this node have no environment variable {error.args[0]}. They get "
                "the node's environment, without variables whose names look secret: "
                f"{hints.set_variable(error.args[0])}; or read it in the script, and use its "
                "value in the function"
            )
        if self.problems and isinstance(error, NameError | AttributeError | ImportError):
            failures = "; ".join(f"{p.text} ({p.file}, line {p.line})" for p in self.problems[:3])
            return (
                "some modules of the script could not be imported completely on this node: "
                f"{failures}"
            )
        if isinstance(error, ModuleNotFoundError) and hints.own_origin() != "embedded":
            return f"if your script has this package, {hints.match_packages(hints.own_origin())}"
        return self.explain_folder(error)

    def describe(self, error: BaseException) -> str:
        """Return the type and the text of an error, with the folder if that can be the reason."""
        text = f"{type(error).__name__}: {error}"
        folder = self.explain_folder(error)
        return f"{text} ({folder})" if folder else text

    def explain_node_folder(self) -> str:
        """Say that this process is not in the script's folder, and what to write."""
        return (
            f"On node {self.node}, relative paths start at {self.node_folder or _DELETED}, because "
            f"{self.folder_problem}. Give a full path that all nodes can use, or read and write "
            "the file in the script"
        )

    def explain_folder(self, error: BaseException | None) -> str:
        """Name the working folder, if the error can be about a relative path."""
        folder = current_folder()
        is_foreign = bool(self.folder_problem) and folder == self.node_folder
        path = _find_relative_path(error)
        if not is_foreign:
            return path and f"the relative path {path!r} starts at {folder or _DELETED}"
        # Not all libraries name the file, or raise an OSError.
        is_unnamed = (
            isinstance(error, OSError)
            and error.filename is None
            and (isinstance(error, FileNotFoundError) or "directory" in str(error))
        )
        return self.explain_node_folder() if path or is_unnamed or self.relative_path else ""

    def _find_file(self, name: str) -> str | None:
        """Return the file from which a module would be imported, without running it."""
        if name in self.files:
            return self.files[name]
        path: Sequence[str] | None = None
        so_far = ""
        spec = None
        for part in name.split("."):
            so_far = f"{so_far}.{part}" if so_far else part
            spec = importlib.machinery.PathFinder.find_spec(so_far, path)
            if spec is None:
                return None
            path = spec.submodule_search_locations
        return None if spec is None else spec.origin


def _find_relative_path(error: BaseException | None) -> str:
    """Return the relative path that an error or one of its causes names, or ""."""
    for _ in range(_CAUSES_MAX):
        if error is None:
            break
        if isinstance(error, OSError) and error.errno:  # an HTTPError has none, and an address
            path = as_relative_path(error.filename) or as_relative_path(error.filename2)
            if path and not _is_command(path, error):
                return path
        error = error.__cause__ or error.__context__
    return ""


def _is_command(name: str, error: OSError) -> bool:
    """Whether the error is about a program that was searched for in PATH."""
    frame = _find_raising_frame(error)
    if frame is None or frame.f_globals.get("__name__") != "subprocess":
        return False
    return os.sep not in name and name != as_relative_path(frame.f_locals.get("cwd"))


def _is_from_environ(error: KeyError) -> bool:
    """Whether ``os.environ`` has raised the error."""
    frame = _find_raising_frame(error)
    return frame is not None and frame.f_globals is vars(os)


def _find_raising_frame(error: BaseException) -> types.FrameType | None:
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return None if traceback is None else traceback.tb_frame


PROCESS = ProcessState()
