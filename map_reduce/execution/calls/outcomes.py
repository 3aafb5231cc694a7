"""Defines a record on its way through its calls, and converts its outcome for the journal."""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from map_reduce.counters import Origin
from map_reduce.errors import CounterError, FunctionError, shown
from map_reduce.execution.calls.journal import JournalRow, make_answer_id
from map_reduce.execution.calls.printing import Printed
from map_reduce.execution.error_causes import Fault, classify, interrupts_script
from map_reduce.execution.error_text import (
    RECORD_CHARACTERS_MAX,
    exception_chain,
    format_error,
    sanitize_text,
)
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.tally import BadRecord
from map_reduce.pickling import dumps
from map_reduce.pickling.exceptions import pickle_exception
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import conceal

if TYPE_CHECKING:
    from map_reduce.execution.calls.cached_results import FoundAnswer

log = logging.getLogger(__name__)

OVERHEAD_BYTES = 500
"""About the memory of an outcome, besides its result."""


@dataclass(eq=False)
class RecordCall:
    """A record, and the outcome of its calls.

    Attributes:
        number: its position in the split.
        digest: of the record, if the job has a cache.
        needs_origin: whether the function has asked for the record's origin.
        is_cached: whether the outcome is from an earlier run.
        is_restored: whether it is from an earlier run or attempt, so that no call is needed.
        answer_id: that of its row in a journal; 0 if it has none.
        seed: decides its random numbers, if the job has a seed.
        set_seeds: seeds the generators for it, if no other call runs beside it.
        length: the number of its items, if it is a batch.
    """

    number: int
    origin: Origin
    item: Any
    digest: bytes = b""
    result: Any = None
    error: BaseException | None = None
    counters: dict[str, int] = field(default_factory=dict)
    printed: Printed = field(default_factory=list)
    needs_origin: bool = False
    is_cached: bool = False
    is_restored: bool = False
    size_bytes: int = OVERHEAD_BYTES
    answer_id: int = 0
    seed: str = ""
    set_seeds: Callable[[], None] | None = None
    length: int = 1

    @property
    def origin_digest(self) -> bytes:
        return digest_origin(self.origin)

    def tell_origin(self) -> Origin:
        self.needs_origin = True
        return self.origin

    def leave_uncalled(self, result: Any) -> None:
        """Take a result that is no answer of the function, so no journal may keep it."""
        self.result = result
        self.is_restored = True

    def conclude(self, result: Any, error: BaseException | None) -> None:
        """Take what a call has returned or raised."""
        self.result = result
        self.error = error

    def count_failed(self) -> int:
        """Return how many of its items have no result."""
        return 0 if self.error is None else self.length

    def count_cached(self) -> int:
        """Return how many of its items have their results from an earlier run."""
        return self.length if self.is_cached else 0

    def describe_error(self) -> str:
        """Return its error and its item in one line, without secrets."""
        # A __repr__ of the user could change the item, which a retry still needs.
        item = shown(self.item, RECORD_CHARACTERS_MAX, calls_repr=False)
        error = format_error(self.error)
        return BadRecord("", sanitize_text(item), sanitize_text(error)).line

    def list_answer_ids(self) -> list[int]:
        """Return the ids of the stored answers that its result consists of."""
        return [self.answer_id] if self.answer_id else []

    def to_rows(self) -> list[JournalRow]:
        """Return the outcome for the journal, if it is new and final, and pickles."""
        if self.is_restored:
            return []
        if self.error is None:
            pickled = _pickle_result(self.result)
        else:
            pickled = pickle_exception(self.error) if is_final(self.error) else b""
        printed = [(name, text.encode("utf-8", "surrogatepass")) for name, text in self.printed]
        self.size_bytes += len(pickled) + sum(len(text) for _, text in printed)
        if not pickled:
            return []
        pickled = conceal(pickled, known_secrets())
        identity = self.number, self.digest, self.origin_digest, self.needs_origin
        outcome = self.error is not None, pickled, self.counters, printed
        self.answer_id = make_answer_id(os.urandom(16))
        return [JournalRow(*identity, *outcome, self.answer_id)]

    def restore(self, row: JournalRow) -> bool:
        """Take the outcome from a journal. Returns False if it does not unpickle."""
        try:
            outcome = pickle.loads(row.pickled)
        except Exception as error:  # noqa: BLE001  user classes can raise anything
            log.info("the stored outcome of a call does not unpickle: %r", error)
            return False
        self.result, self.error = (None, outcome) if row.has_failed else (outcome, None)
        self.counters = row.counters
        self.is_restored = True
        self.needs_origin, self.answer_id = row.needs_origin, row.answer_id
        self.size_bytes += len(row.pickled)
        # The node leaves out the lines that an earlier attempt has shown.
        self.printed = [(name, text.decode(errors="surrogatepass")) for name, text in row.printed]
        return True

    def take_answer(self, found: FoundAnswer) -> None:
        """Take the outcome from the cache."""
        self.result, stored = found.result, found.stored
        self.counters = stored.counters
        self.is_cached = True
        self.is_restored = True
        self.needs_origin, self.answer_id = stored.needs_origin, stored.id
        self.size_bytes += len(stored.pickled)


def digest_origin(origin: Origin) -> bytes:
    return digest_of(repr(origin).encode("utf-8", "backslashreplace"))


def _pickle_result(result: Any) -> bytes:
    """Return b"" for a result that does not pickle. A later step can still make one that does."""
    try:
        return dumps(result)
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        log.debug("the result of a call is not journaled: %r", error)
        return b""


def is_about_the_job(error: BaseException) -> bool:
    """Whether no further call can help, and the record is not at fault."""
    if (
        not isinstance(error, Exception)
        or classify(error) is Fault.NODE
        or interrupts_script(error)
    ):
        return True
    kinds = FunctionError, CounterError, MemoryError
    return any(isinstance(cause, kinds) for cause in exception_chain(error))


def is_final(error: BaseException) -> bool:
    """Whether an error that outlasts its retries is the record's outcome. Otherwise another node or
    process can have what this one lacks."""
    return not is_about_the_job(error) and classify(error) is not Fault.RESOURCE
