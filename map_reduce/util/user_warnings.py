"""Delivers warnings about a run's results to the user, from any process.

:func:`warn` can be called anywhere. The warning is always stored in the job's record, and issued in
the script as a :class:`MapReduceWarning` that points to the user's line::

    script, while it submits ──▶ issued immediately ──▶ JobSpec.warnings ─┐
    worker, in an attempt ─────▶ Tally.warnings ──────────────────────────┴─▶ the job's tally
                                                                                │
                         script, when it gets results: issues the new ones ◀────┘

Warnings are deduplicated by *subject* within a run. If a thousand tasks find the same problem in a
thousand files, the user sees only the first warning.

A *finding* takes the same route, but is never shown as a warning. It serves a check that no task
can decide alone, and that the script decides when the job has finished.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import Context, ContextVar
from itertools import filterfalse, islice
from types import FrameType

from map_reduce.errors import MapReduceWarning, shortened
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.job_local import SCRIPT_JOB

WARNINGS_MAX = 20
"""Maximum number of warnings in a message or in a job's record. Findings are never dropped."""

CHARACTERS_MAX = 1000

_FINDING = "finding: "

_INTERMEDIATE_PACKAGES = ("contextlib", "asyncio", "multiprocessing")
"""Packages whose stack frames can appear between the user's code and this library."""

Warnings = tuple[tuple[str, str], ...]
"""The (subject, text) pairs of warnings, in the order in which they occurred."""


class WarningLog:
    """Collects the warnings of one run or attempt, keeping the first for each subject."""

    def __init__(self, *, raises: bool, is_shown: bool = True, issued: Container[str] = ()) -> None:
        self._issued = issued
        self.is_shown = is_shown
        self._raises = raises
        self._texts: dict[str, str] = {}

    def add(self, subject: str, text: str) -> None:
        if subject not in self._texts:
            self._texts[subject] = text
            if self._raises and subject not in self._issued and not is_finding(subject):
                raise_warning(text)

    def as_tuple(self) -> Warnings:
        """Return the warnings, truncated so that they fit in a message."""
        return join_warnings(
            (shortened(subject, CHARACTERS_MAX), shortened(text, CHARACTERS_MAX))
            for subject, text in self._texts.items()
        )


_log: ContextVar[WarningLog | None] = ContextVar("the log of warnings", default=None)

_process_logs: list[WarningLog] = []
"""The log for a worker's warnings outside any attempt. In other processes the list is empty.

Such warnings can occur while the worker loads its job's functions. They apply to all of the
worker's attempts, so every attempt reports them.
"""


def warn(text: str, *, subject: str = "", of_process: bool = False) -> None:
    """Warn the user about a problem. The text should say what was found and how to fix it.

    Args:
        subject: the key by which warnings are deduplicated, such as "stray quotes". Defaults to
            ``text``.
        of_process: whether the cause occurs once per worker process, and affects all of its later
            attempts.

    Raises:
        MapReduceWarning: in the script, if the user's filter turns warnings into errors.
    """
    log = _log.get()
    if _process_logs and (of_process or log is None):
        log = _process_logs[0]
    if log is not None:
        log.add(subject or text, text)
    elif not is_finding(subject):
        raise_warning(text)


def report_finding(check: str, kind: str, problem: str) -> None:
    """Record a kind of value that a task has seen, for a check that allows only one kind.

    Args:
        problem: the error message if the job finds several kinds. "" passes the check instead.
    """
    warn(problem, subject=f"{_FINDING}{check}\t{kind}")


def is_finding(subject: str) -> bool:
    """Return whether a warning's subject is from :func:`report_finding`."""
    return subject.startswith(_FINDING)


def find_failed_check(warnings: Warnings) -> str:
    """Return the error message that follows from a finished job's findings, or ""."""
    checks: dict[str, list[str]] = {}
    for subject, text in warnings:
        if is_finding(subject):
            checks.setdefault(subject.rpartition("\t")[0], []).append(text)
    return next((texts[-1] for texts in checks.values() if len(texts) > 1 and all(texts)), "")


def start_process_warning_log() -> None:
    """Start collecting the warnings that occur outside any attempt. Only workers call this."""
    _process_logs[:] = [WarningLog(raises=False)]


@contextmanager
def logged_warnings(
    *, raises: bool, is_shown: bool = True, issued: Container[str] = ()
) -> Iterator[WarningLog]:
    """Collect the current thread's warnings in a new log, and yield that log.

    If ``raises`` is true, the first warning on each subject is also issued, unless that subject is
    in ``issued``.
    """
    log = WarningLog(raises=raises, is_shown=is_shown, issued=issued)
    token = _log.set(log)
    try:
        yield log
    finally:
        _log.reset(token)


def warning_scope(issued: Container[str] = ()) -> AbstractContextManager[object]:
    """Return a context manager within which each warning subject is issued only once.

    If the thread already has a warning log, that log stays in effect.

    Args:
        issued: the subjects that an earlier part of the same run has already issued.
    """
    return logged_warnings(raises=True, issued=issued) if _log.get() is None else nullcontext()


def context_for_warnings() -> Context:
    """Return a ``Context`` in which other threads can use this thread's warning log and job.

    No other context variables are copied.
    """
    context = Context()
    context.run(SCRIPT_JOB.set, SCRIPT_JOB.get())
    context.run(_log.set, _log.get())
    return context


def no_warnings() -> AbstractContextManager[WarningLog]:
    """Suppress the current thread's warnings, for work that will be repeated later."""
    return logged_warnings(raises=False, is_shown=False)


def get_collected_warnings() -> Warnings:
    """Return the warnings collected by the process and by the innermost :func:`logged_warnings`."""
    return join_warnings(*(log.as_tuple() for log in (*_process_logs, _log.get()) if log))


def join_warnings(*groups: Iterable[tuple[str, str]]) -> Warnings:
    """Merge groups of warnings, keeping the first for each subject, up to ``WARNINGS_MAX``."""
    texts: dict[str, str] = {}
    for group in groups:
        for subject, text in group:
            texts.setdefault(subject, text)
    kept = {*islice(filterfalse(is_finding, texts), WARNINGS_MAX)}
    return tuple(pair for pair in texts.items() if pair[0] in kept or is_finding(pair[0]))


def raise_warning(text: str, category: type[Warning] = MapReduceWarning) -> None:
    """Issue a warning that points to the line of user code that called the library."""
    # Python raises a ValueError if standard error is closed, or cannot encode the warning.
    with suppress(ValueError):
        warnings.warn(text, category, stacklevel=_find_user_frame()[0])


def prepare_warning() -> Callable[..., None]:
    """Capture the user's current line, and return a function that warns there from any thread."""
    frame = _find_user_frame()[1]
    module = frame.f_globals.get("__name__", "<string>")
    location = frame.f_code.co_filename, frame.f_lineno, module

    def warn_at_call_site(text: str, **_: object) -> None:
        # Use the module's own registry, so that a loop warns only once but every run of a notebook
        # cell warns again.
        registry = vars(sys.modules.get(module, sys)).setdefault("__warningregistry__", {})
        with suppress(ValueError):
            warnings.warn_explicit(text, MapReduceWarning, *location, registry)

    return warn_at_call_site


def _find_user_frame() -> tuple[int, FrameType]:
    """Return the ``stacklevel`` (relative to the caller) and frame of the calling user code."""
    depth = 1
    frame = sys._getframe(1)
    while frame.f_back is not None and (
        frame.f_code.co_filename.startswith(PACKAGE_FOLDER)
        or frame.f_globals.get("__name__", "").partition(".")[0] in _INTERMEDIATE_PACKAGES
    ):
        depth += 1
        frame = frame.f_back
    return depth, frame
