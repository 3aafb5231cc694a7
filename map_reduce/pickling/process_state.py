"""Holds the process-wide state of the job whose functions this process has loaded."""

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

from map_reduce.errors import FunctionError
from map_reduce.pickling.working_folder import as_relative_path, current_folder
from map_reduce.util import hints
from map_reduce.util.job_local import JobLocal, is_in_script

_DELETED = "a folder that was deleted"

_CAUSES_MAX = 10


class PreparationError(Exception):
    """Raised if this library fails to prepare a worker for a job.

    This happens while the job's functions are being unpickled, but they are not the cause.
    """


class ImportFailure(NamedTuple):
    """A statement in a user module that succeeded in the script, but failed in this process."""

    file: str
    line: int
    text: str


class Replacement(NamedTuple):
    """A class or function that was sent with items, and replaces the version in its module.

    The first four fields are the arguments of ``rebuild.find_or_define``.
    """

    module: str
    file: str | None
    qualname: str
    definition: bytes
    value: Any
    imported: Any


class ProcessState:
    """Process-wide state of the loaded job. The defaults describe a process that is not a
    worker."""

    def __init__(self) -> None:
        self.is_worker = False
        self.node = ""
        """Address of the node that started this process, or ""."""
        self.notify_node: Callable[[Any], None] = lambda message: None
        """Callback that sends a message to the node. It does nothing outside a worker."""
        self.restart_timeout: Callable[[float], None] = lambda delay_s: None
        """Callback that restarts the current attempt's timeout after a delay in seconds."""
        self.send_log_record: Callable[[bytes, str], None] | None = None
        """Callback that sends a serialized log record and its text to the node. Workers only."""
        self.mark_loading: Callable[[], contextlib.AbstractContextManager[None]]
        self.mark_loading = contextlib.nullcontext
        """Context manager that attributes a worker's output to the loading of functions."""
        self.find_item_number: Callable[[], int | None] = lambda: None
        """Callback that returns the index of the item to which log records belong, or None."""
        self.memory_mb_max = 0
        """Memory limit of the current attempt in MiB, or 0 for no limit."""
        self.file_limits: dict[int, str] = {}
        """Descriptions of the worker's file limits, by the ``errno`` that each limit causes."""
        self.has_read_only_views = False
        """Whether this process has loaded the copy of a view of shared memory."""
        self.holds_values = False
        """Whether a ``per_worker`` function has been called in this process."""
        self.containers_by_maker: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        """The ``per_worker`` values that are state unless they are empty, by their function."""
        self.has_write_values: Callable[[], bool] = lambda: False
        """Callback that returns whether a ``write`` has used a ``per_worker`` generator."""
        self.call_on_gpu: Callable[..., Any] | None = None
        """Callback that sends a call to a GPU process, or None if this process runs such calls."""
        self.is_loading_functions = False
        self.gpu_functions: dict[str, Any] = {}
        """The ``on_gpu`` functions that were sent by value with the job's functions, by token."""
        self.defers_imports = False
        """Whether an initializer can run before the script's imports (``script_imports.py``)."""
        self.warning_filters: tuple[tuple[Any, ...], ...] = ()
        """The script's warning filters, unless they are the default ones."""
        self.adds_bundles = False
        """Whether each code bundle extends the earlier ones, as in the workers of a ``Pool``."""
        self.earlier_modules: Sequence[str] = ()
        """The user modules that the script had imported when it created the ``Pool``."""
        self.installed_changes: list[tuple[str, Mapping[str, Any]]] = []
        """The changes that code bundles have applied to installed modules."""
        self.lines: dict[str, set[tuple[int, str]]] = {}
        """The source fragments received in code bundles, by file name."""
        self.main = types.ModuleType("__main__")
        """The worker's ``__main__`` module, which holds the objects that the script defines."""
        self.filled: weakref.WeakSet[Any] = weakref.WeakSet()
        """Functions and classes that were sent by value, and whose state has been restored."""
        self.script_classes: set[type] = set()
        """Classes that were sent by value with the job's functions (``call_results.py``)."""
        self.kept_alive: list[Any] = []
        """Strong references to objects that the script owns and its functions reference weakly."""
        self.generator_flags: Sequence[str] = ()
        """Flags that describe the script's random generators, for ``random_warnings.py``."""
        self.new_generators: list[Any] = []
        """The script's random generators that got a new seed in this process."""
        self.kept_generators: dict[int, Any] = {}
        """The script's random generators that were copied with their state, by id."""
        self.lost_seeds: list[Any] = []
        """The freshly seeded random generators whose originals the script had seeded explicitly."""
        self._rng_checks: JobLocal[list[Callable[[], None]]] = JobLocal(list)
        self.write_memmaps: Callable[[], None] = lambda: None
        """Callback that writes the changes in memmap copies to their files (``memmaps.py``)."""
        self.has_written_memmaps = False
        """Whether a function has changed a memmap. Later results must then stay out of the cache.
        """
        self.memmap_loss = ""
        """The unreported error about a write that could not reach a memmap's file, or ""."""
        self.memmap_conflict = ""
        """The unreported error about a write to a memmap that replaced another one, or ""."""
        self.with_current_memmaps: Callable[[float], contextlib.AbstractContextManager[None]] | None
        self.with_current_memmaps = None
        """Context manager that refreshes the memmap copies from their files for an executor call.

        Its argument is the time at which the call was submitted.
        """
        self.files: Mapping[str, str | None] = {}
        """File paths of the modules that were sent with the job, by module name."""
        self.problems: list[ImportFailure] = []
        self.replaced: dict[tuple[str, str], Any] = {}
        """Original attributes of installed modules that the script has monkeypatched."""
        self.executed_classes: dict[str, Any] = {}
        """Classes that were recreated by executing their class statement, by identifier."""
        self.from_items: dict[int, Replacement] = {}
        """Definitions that were sent with items and replace the imported versions, by ``id``."""
        self.restorer: Any = None
        """The ``Restorer`` that supplies module objects to the functions being unpickled."""
        self.buffers: Sequence[memoryview] = ()
        """Out-of-band buffers of the large arrays sent with the functions (``buffers.py``)."""
        self.is_private = False
        """Whether this process has the script's complete environment."""
        self.variables: Mapping[str, str | None] = {}
        """The environment variables sent with the job. Empty if ``is_private`` is true."""
        self.folder_problem = ""
        """Why this process could not enter the script's folder, or "" (``working_folder.py``)."""
        self.node_folder = ""
        """The working folder, if this process could not enter the script's folder."""
        self.folder_entries: frozenset[bytes] = frozenset()
        """Digests of the names in the script's working folder (``working_folder.py``)."""
        self.relative_path = ""
        """The first relative path that a function used in ``node_folder`` (``relative_paths.py``).
        """
        self.is_importing = False
        """Whether the worker is currently importing the modules that the script had imported."""
        self.import_sites: tuple[tuple[str, int], ...] = ()
        """The imports in progress when the job was started (``CodeBundle.import_sites``)."""
        self.aliases: dict[str, str] = {}
        """Maps the tokens of earlier runs to the current run's tokens (``aliases.py``)."""
        self.provisional_classes: set[type] = set()
        """Classes that currently have a definition from an earlier run."""
        self.provisional_globals: set[str] = set()
        """Names of script globals whose values came with a class definition from an earlier run."""
        self.loading_earlier: set[type] = set()
        """Classes whose definition from an earlier run is currently being unpickled."""

    @property
    def rng_checks(self) -> list[Callable[[], None]]:
        """Callbacks that warn if a function has used a random generator that it should not."""
        return self._rng_checks.get()

    def become_worker(self) -> None:
        """Mark this process as a worker, which from now on only runs user code."""
        self.is_worker = True

    def begin(
        self, main: types.ModuleType, files: Mapping[str, str | None], *, is_private: bool
    ) -> None:
        """Discard the previous job's state, and start a new job with the given modules."""
        self.is_private = is_private
        self.main = main
        self.files = files
        self.filled = weakref.WeakSet()
        self.kept_alive = []
        self.problems = []
        self.aliases = {}
        self.provisional_globals = set()
        self.loading_earlier = set()

    def find_matching_module(self, name: str, file: str | None) -> types.ModuleType | None:
        """Return the module ``name`` if it comes from ``file``, importing it if needed, or None."""
        module = sys.modules.get(name)
        if module is None:
            if file is None or self._find_file(name) != file:
                return None
            module = importlib.import_module(name)
        return module if getattr(module, "__file__", None) == file else None

    def finish_memmap_writes(self, *, is_repeat: bool = False) -> FunctionError | None:
        """Write the changes in memmap copies, and return an error if a write has been lost.

        Args:
            is_repeat: whether the calls can have run before, and so replace their own writes.
        """
        self.write_memmaps()
        text = self.memmap_loss or ("" if is_repeat else self.memmap_conflict)
        self.memmap_loss = self.memmap_conflict = ""
        return FunctionError(text) if text else None

    def can_cache_results(self) -> bool:
        """Return whether results can be stored. A cache hit would not repeat a memmap write."""
        if not self.has_written_memmaps:
            self.write_memmaps()
        return not self.has_written_memmaps

    def is_lost_write(self, error: BaseException | None) -> bool:
        """Return whether an error can be due to a write to the copy of a view of shared memory."""
        if not (self.has_read_only_views and isinstance(error, ValueError)):
            return False
        texts = (part.replace("-", "") for part in error.args if type(part) is str)
        return any("readonly" in text for text in texts)

    def explain(self, error: BaseException | None) -> str:
        """Return a hint if an error could be due to something missing on this node, or ""."""
        has_variables = self.is_private or is_in_script()
        if isinstance(error, KeyError) and not has_variables and _is_from_environ(error):
            return (
                f"the workers of this node have no environment variable {error.args[0]}. They get "
                "the node's environment, without variables whose names look secret: "
                f"{hints.set_variable_hint(error.args[0])}; or read it in the script, and use its "
                "value in the function"
            )
        if self.problems and isinstance(error, NameError | AttributeError | ImportError):
            failures = "; ".join(f"{p.text} ({p.file}, line {p.line})" for p in self.problems[:3])
            return (
                "some modules of the script could not be imported completely on this node: "
                f"{failures}"
            )
        if isinstance(error, ModuleNotFoundError) and hints.current_cluster_origin() != "embedded":
            hint = hints.package_versions_hint(hints.current_cluster_origin())
            return f"if your script has this package, {hint}"
        return self.working_folder_hint(error)

    def describe(self, error: BaseException) -> str:
        """Format an error's type and message, plus the working folder if that could be the
        cause."""
        text = f"{type(error).__name__}: {error}"
        folder = self.working_folder_hint(error)
        return f"{text} ({folder})" if folder else text

    def explain_node_folder(self) -> str:
        """Return a hint that explains why this process is not in the script's folder, and the
        fix."""
        return (
            f"On node {self.node}, relative paths start at {self.node_folder or _DELETED}, because "
            f"{self.folder_problem}. Give a full path that all nodes can use, or read and write "
            "the file in the script"
        )

    def working_folder_hint(self, error: BaseException | None) -> str:
        """Return a hint about the working folder if an error might involve a relative path, or
        ""."""
        # The library's own error about a relative path already has the hint.
        if isinstance(error, FunctionError):
            return ""
        folder = current_folder()
        is_foreign = bool(self.folder_problem) and folder == self.node_folder
        path = _find_relative_path(error)
        if not is_foreign:
            return path and f"the relative path {path!r} starts at {folder or _DELETED}"
        # Some libraries omit the file name, or raise something other than OSError.
        is_unnamed = (
            isinstance(error, OSError)
            and error.filename is None
            and (isinstance(error, FileNotFoundError) or "directory" in str(error))
        )
        return self.explain_node_folder() if path or is_unnamed or self.relative_path else ""

    def _find_file(self, name: str) -> str | None:
        """Return the file from which a module would be imported, without importing it."""
        if name in self.files:
            return self.files[name]
        path: Sequence[str] | None = None
        prefix = ""
        spec = None
        for part in name.split("."):
            prefix = f"{prefix}.{part}" if prefix else part
            spec = importlib.machinery.PathFinder.find_spec(prefix, path)
            if spec is None:
                return None
            path = spec.submodule_search_locations
        return None if spec is None else spec.origin


def _find_relative_path(error: BaseException | None) -> str:
    """Return the relative path named by an error or by one of its causes, or ""."""
    for _ in range(_CAUSES_MAX):
        if error is None:
            break
        # Checking errno excludes HTTPError, whose filename is a URL.
        if isinstance(error, OSError) and error.errno:
            path = as_relative_path(error.filename) or as_relative_path(error.filename2)
            if path and not _is_command(path, error):
                return path
        error = error.__cause__ or error.__context__
    return ""


def _is_command(name: str, error: OSError) -> bool:
    """Return whether ``name`` in an OSError is a program that ``subprocess`` looked up in PATH."""
    frame = _find_raising_frame(error)
    if frame is None or frame.f_globals.get("__name__") != "subprocess":
        return False
    return os.sep not in name and name != as_relative_path(frame.f_locals.get("cwd"))


def _is_from_environ(error: KeyError) -> bool:
    """Return whether a KeyError was raised by ``os.environ``."""
    frame = _find_raising_frame(error)
    return frame is not None and frame.f_globals is vars(os)


def _find_raising_frame(error: BaseException) -> types.FrameType | None:
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return None if traceback is None else traceback.tb_frame


PROCESS = ProcessState()
