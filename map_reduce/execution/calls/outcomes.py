"""Defines the state of a record's calls, and converts their outcome to and from journal rows."""

from __future__ import annotations

import logging
import os
import pickle
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from map_reduce.counters import Origin
from map_reduce.errors import CounterError, FunctionError, shown
from map_reduce.execution.calls.journal import JournalRow, make_result_id
from map_reduce.execution.calls.printing import Printed
from map_reduce.execution.diagnostics.error_causes import Fault, classify, is_inline_interruption
from map_reduce.execution.diagnostics.error_text import (
    RECORD_CHARACTERS_MAX,
    exception_chain,
    format_error,
    sanitize_text,
)
from map_reduce.execution.diagnostics.symptoms import find_declaration
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.messages.call_cache import FileState
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.tally import BadRecord, Handover
from map_reduce.pickling import PROCESS, PROTOCOL, dumps
from map_reduce.pickling.exceptions import pickle_exception
from map_reduce.pickling.markers import ATOMS
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import conceal

if TYPE_CHECKING:
    from map_reduce.execution.calls.cached_results import FoundCallResult

log = logging.getLogger(__name__)

OVERHEAD_BYTES = 500
"""Approximate memory used by a call's outcome, excluding the result itself."""


@dataclass(eq=False)
class RecordCall:
    """A record, together with the outcome of calling the user's function for it.

    Attributes:
        number: the record's position in the split.
        digest: the record's digest, if the job has a cache.
        has_origin: false if ``origin`` is only the record's position in the stage's input.
        needs_origin: whether the function has queried the record's origin.
        changes_item: the columns that a call has changed, or True if they are unknown.
        files: the states of the files on which the result depends (``call_files.py``).
        is_cached: whether the outcome comes from an earlier run.
        is_converted: whether the cached result must be stored again, under ``digest``.
        is_restored: whether the outcome comes from an earlier run or attempt, so no call is needed.
        answer_id: the id of the outcome's journal row, or 0 if it has no row.
        seed: determines the call's random numbers, if the job has a seed.
        set_seeds: seeds the generators for the call. It is set only if calls do not overlap.
        check_draws: set instead if they do. It returns an error if they have drawn random numbers.
        length: the number of items, if the record is a batch.
        is_moved: whether the record comes from a node on which its calls could not connect.
        calls_made: the number of its calls so far, including those in replaced workers.
        is_handed_over: whether any of them were made in a replaced worker.
        has_declared: whether one of these calls has raised ``WorkerBrokenError``.
        first_error: the error of the first call in this worker, if it was retried.
        is_rejected: whether a database has rejected a statement in one of its retried calls.
        earlier_causes: the classes of the errors with which it has failed earlier attempts.
    """

    number: int
    origin: Origin
    item: Any
    digest: bytes = b""
    result: Any = None
    error: BaseException | None = None
    counters: dict[str, int] = field(default_factory=dict)
    printed: Printed = field(default_factory=list)
    has_origin: bool = True
    needs_origin: bool = False
    is_cached: bool = False
    is_restored: bool = False
    size_bytes: int = OVERHEAD_BYTES
    answer_id: int = 0
    seed: str = ""
    set_seeds: Callable[[], None] | None = None
    check_draws: Callable[[], Exception | None] | None = None
    length: int = 1
    is_moved: bool = False
    calls_made: int = 0
    is_handed_over: bool = False
    has_declared: bool = False
    first_error: str = ""
    is_rejected: bool = False
    earlier_causes: tuple[str, ...] = ()
    changes_item: bool | tuple[str, ...] = False
    files: tuple[FileState, ...] = ()
    is_converted: bool = False

    def resume(self, handover: Handover | None) -> None:
        """Continue from the calls that the record has had in an earlier worker, if any."""
        if handover is not None:
            self.calls_made = handover.calls
            self.is_handed_over = handover.calls > 0
            self.has_declared = handover.is_declared

    def describe_first_error(self) -> str:
        """Return the error of the record's first call if it differs from the last one, or ""."""
        return "" if self.first_error == format_error(self.error) else self.first_error

    @property
    def origin_digest(self) -> bytes:
        return digest_origin(self.origin)

    def query_origin(self) -> Origin | None:
        self.needs_origin = True
        return self.origin if self.has_origin else None

    def set_substitute_result(self, result: Any) -> None:
        """Set a substitute result, which is never journaled because the function was not called."""
        self.result = result
        self.is_restored = True

    def conclude(self, result: Any, error: BaseException | None) -> None:
        """Set the outcome to the result or the error of a call."""
        self.result = result
        self.error = error

    def list_items(self) -> list[RecordCall]:
        """Return a ``RecordCall`` for each item that has its own result."""
        return [self]

    def list_called_items(self) -> list[RecordCall]:
        """Return a ``RecordCall`` for each item that the function receives."""
        return [self]

    def count_failed(self) -> int:
        """Return the number of the record's items that have failed."""
        return 0 if self.error is None else self.length

    def count_cached(self) -> int:
        """Return the number of the record's items whose results come from the cache."""
        return self.length if self.is_cached else 0

    def describe_error(self) -> str:
        """Return a one-line description of the call's error and item, with secrets redacted."""
        # Do not call a user's __repr__, which could mutate an item that a retry still needs.
        item = shown(self.item, RECORD_CHARACTERS_MAX, calls_repr=False)
        error = format_error(self.error)
        return BadRecord("", sanitize_text(item), sanitize_text(error)).line

    def list_result_ids(self) -> list[int]:
        """Return the ids of the stored call results that make up this record's result."""
        return [self.answer_id] if self.answer_id else []

    def to_rows(self) -> list[JournalRow]:
        """Return the journal rows that store this outcome.

        The list is empty if the outcome is already stored, is not final, or cannot be pickled.
        """
        if self.is_restored and not self.is_converted:
            return []
        if self.error is None:
            pickled = pickle_result(self.result)
        else:
            pickled = pickle_exception(self.error) if is_final(self.error) else b""
        printed = [(name, text.encode("utf-8", "surrogatepass")) for name, text in self.printed]
        self.size_bytes += len(pickled) + sum(len(text) for _, text in printed)
        if not pickled:
            return []
        pickled = conceal(pickled, known_secrets())
        if not self.is_converted:
            self.answer_id = make_result_id(os.urandom(16))
        return [
            JournalRow(
                self.number,
                self.digest,
                self.origin_digest,
                self.needs_origin,
                self.error is not None,
                pickled,
                self.counters,
                printed,
                self.answer_id,
                self.changes_item,
                self.files,
                time.time_ns() // 10**6 if self.files else 0,
            )
        ]

    def restore(self, row: JournalRow) -> bool:
        """Restore the outcome from a journal row. Return False if it cannot be unpickled."""
        try:
            outcome = pickle.loads(row.pickled)
        except Exception as error:  # noqa: BLE001  user classes can raise anything
            log.info("cannot unpickle a stored call result: %r", error)
            return False
        self.result, self.error = (None, outcome) if row.has_failed else (outcome, None)
        self.counters = row.counters
        self.is_restored = True
        self.needs_origin = row.needs_origin
        self.changes_item = row.changes_item
        self.files = row.files
        self.answer_id = row.answer_id
        self.size_bytes += len(row.pickled)
        # The node filters out the lines that an earlier attempt has already printed.
        self.printed = [(name, text.decode(errors="surrogatepass")) for name, text in row.printed]
        return True

    def can_use(self, found: FoundCallResult) -> bool:
        """Return false for a cached result that depends on an origin, if the record has none.

        Releases up to 0.11.0 invented one. The call is then made, so that ``origin()`` fails.
        """
        return self.has_origin or not found.stored.needs_origin

    def set_cached_result(self, found: FoundCallResult) -> None:
        """Set the outcome to a result that was found in the cache."""
        self.result = found.result
        stored = found.stored
        self.counters = stored.counters
        self.is_cached = True
        self.is_restored = True
        self.needs_origin = stored.needs_origin
        self.changes_item = stored.changes_item
        self.files = stored.files
        self.answer_id = stored.id
        self.size_bytes += len(stored.pickled)
        self.is_converted = found.is_former or found.is_kept
        if found.is_former:
            # Otherwise, the copy would hide the unconverted results of equal items.
            self.needs_origin = True
            # A merge keeps one row for each id, so the copy needs its own.
            self.answer_id = make_result_id(b"%d %b" % (stored.id, self.digest))


def digest_origin(origin: Origin) -> bytes:
    return digest_of(repr(origin).encode("utf-8", "backslashreplace"))


def pickle_result(result: Any) -> bytes:
    """Pickle a result, or return b"" if that fails. A later step may still make it picklable."""
    try:
        # Creating our pickler takes much longer than pickling a string or a number.
        if type(result) in ATOMS:
            return pickle.dumps(result, PROTOCOL)
        return dumps(result)
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        log.debug("the result of a call is not journaled: %r", error)
        return b""


def is_job_wide_error(error: BaseException) -> bool:
    """Return whether an error affects the whole job or worker, so retries and skips are futile."""
    if (
        not isinstance(error, Exception)
        or classify(error) is Fault.NODE
        or is_inline_interruption(error)
        or HEALTH.is_inconclusive(error)
        or PROCESS.is_lost_write(error)
    ):
        return True
    kinds = FunctionError, CounterError, MemoryError
    return any(isinstance(cause, kinds) for cause in exception_chain(error))


def is_final(error: BaseException) -> bool:
    """Return whether an error that persists after all retries is the record's final outcome.

    It is not final if another node or process might have something that is missing here.
    """
    if is_job_wide_error(error):
        return False
    # A record that declares its worker broken has already had a call in another process.
    return classify(error) is not Fault.RESOURCE or find_declaration(error) is not None
