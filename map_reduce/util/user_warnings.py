"""The one way to warn of something that concerns the answer of a run.

:func:`warn` can be called anywhere, and the warning always ends up in the script, as a
:class:`MapReduceWarning` at the user's line, and in the job's record::

    script, while it submits ──▶ raised at once ──▶ JobSpec.warnings ─┐
    worker, in an attempt ─────▶ Tally.warnings ──────────────────────┴─▶ the job's tally
                                                                            │
                 script, when it gets results: raises those that are new ◀──┘

A run has one warning for each *subject*. So a thousand tasks that see the same thing in a thousand
files cause one warning, with the text of the first.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, ContextVar
from itertools import islice
from types import FrameType

from map_reduce.errors import MapReduceWarning, shortened
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.job_local import SCRIPT_JOB

WARNINGS_MAX = 20
"""Most warnings that a message or a job's record holds."""

CHARACTERS_MAX = 1000

_PASSING_PACKAGES = ("contextlib", "asyncio", "multiprocessing")
"""Their frames can lie between the user's line and the library."""

Warnings = tuple[tuple[str, str], ...]
"""The subject and the text of each warning, in the order in which they arose."""


class WarningLog:
    """The warnings of one run, or of one attempt."""

    def __init__(self, *, raises: bool, is_shown: bool = True) -> None:
        self.is_shown = is_shown
        self._raises = raises
        self._texts: dict[str, str] = {}

    def add(self, subject: str, text: str) -> None:
        if subject not in self._texts:
            self._texts[subject] = text
            if self._raises:
                raise_warning(text)

    def as_tuple(self) -> Warnings:
        """Return the warnings, short enough for a message."""
        return join_warnings(
            (shortened(subject, CHARACTERS_MAX), shortened(text, CHARACTERS_MAX))
            for subject, text in self._texts.items()
        )


_log: ContextVar[WarningLog | None] = ContextVar("the log of warnings", default=None)

_process_logs: list[WarningLog] = []
"""A worker process has one, for the warnings that belong to no attempt, such as those that arise
while it loads its job's functions. They hold for all of its attempts, so each reports them."""


def warn(text: str, *, subject: str = "", of_process: bool = False) -> None:
    """Tell the user what was seen, and what to write.

    Args:
        subject: the same for all warnings that say the same, such as "stray quotes". The default is
            the text.
        of_process: the cause arises once in a worker process, and holds for all its later attempts.

    Raises:
        MapReduceWarning: in the script, if the user's filter turns warnings into errors.
    """
    log = _log.get()
    if _process_logs and (of_process or log is None):
        log = _process_logs[0]
    if log is None:
        raise_warning(text)
    else:
        log.add(subject or text, text)


def log_warnings_of_process() -> None:
    """Keep the warnings that arise outside an attempt, because this process is a worker."""
    _process_logs[:] = [WarningLog(raises=False)]


@contextmanager
def logged_warnings(*, raises: bool, is_shown: bool = True) -> Iterator[WarningLog]:
    """Collect the warnings of this thread. If ``raises``, each subject is also raised, once."""
    log = WarningLog(raises=raises, is_shown=is_shown)
    token = _log.set(log)
    try:
        yield log
    finally:
        _log.reset(token)


def one_run() -> AbstractContextManager[object]:
    """Let the block be one run of the script, or a part of the run that has begun already."""
    return logged_warnings(raises=True) if _log.get() is None else nullcontext()


def context_for_warnings() -> Context:
    """Return a context that is empty but for the present log and job, for work in other threads."""
    context = Context()
    context.run(SCRIPT_JOB.set, SCRIPT_JOB.get())
    context.run(_log.set, _log.get())
    return context


def no_warnings() -> AbstractContextManager[WarningLog]:
    """Leave out the warnings of this thread, for work that is repeated later."""
    return logged_warnings(raises=False, is_shown=False)


def are_warnings_shown() -> bool:
    """Whether this thread is outside :func:`no_warnings`, so that a costly check is of use."""
    log = _log.get()
    return log is None or log.is_shown


def warnings_so_far() -> Warnings:
    """Return what the innermost :func:`logged_warnings` and the process have collected."""
    return join_warnings(*(log.as_tuple() for log in (*_process_logs, _log.get()) if log))


def join_warnings(*groups: Iterable[tuple[str, str]]) -> Warnings:
    """Return the first warning of each subject."""
    texts: dict[str, str] = {}
    for group in groups:
        for subject, text in group:
            texts.setdefault(subject, text)
    return tuple(islice(texts.items(), WARNINGS_MAX))


def raise_warning(text: str) -> None:
    """Warn at the line of the user's code that called the library."""
    warnings.warn(text, MapReduceWarning, stacklevel=_find_user_frame()[0])


def prepare_warning() -> Callable[..., None]:
    """Return a :func:`warn` with which any thread can warn at the user's current line."""
    frame = _find_user_frame()[1]
    module = frame.f_globals.get("__name__", "<string>")
    place = frame.f_code.co_filename, frame.f_lineno, module

    def warn_there(text: str, **_: object) -> None:
        # With the module's own registry, a loop warns once, and each run of a cell warns again.
        registry = vars(sys.modules.get(module, sys)).setdefault("__warningregistry__", {})
        warnings.warn_explicit(text, MapReduceWarning, *place, registry)

    return warn_there


def _find_user_frame() -> tuple[int, FrameType]:
    """Return the frame that called the library, and its ``stacklevel`` as seen from the caller."""
    depth = 1
    frame = sys._getframe(1)
    while frame.f_back is not None and (
        frame.f_code.co_filename.startswith(PACKAGE_FOLDER)
        or frame.f_globals.get("__name__", "").partition(".")[0] in _PASSING_PACKAGES
    ):
        depth = depth + 1
        frame = frame.f_back
    return depth, frame
