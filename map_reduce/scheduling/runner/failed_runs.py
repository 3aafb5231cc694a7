"""Keeps the output of the parts that a run had finished before it failed.

The node runs the attempt once more, as a replay of its journal
(``execution/sources/run_journal.py``). The master gets one outcome: the replay's output, together
with the failure of the following part.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.execution.sources.run_journal import read_run_journal
from map_reduce.messages import Failed, MapOutput, Outcome
from map_reduce.messages.base import NOT_DECODABLE
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)


class Replay(NamedTuple):
    """A failed run's journal, its outcome, and whether it has failed in a further part."""

    journal: bytes
    failed: Failed
    has_failed_part: bool

    def conclude(self, outcome: Outcome) -> Outcome:
        """Return the attempt's outcome, given that of the replay."""
        if not isinstance(outcome, MapOutput):
            return self.failed
        return replace(outcome, next_failed=self.failed if self.has_failed_part else None)


def plan_replay(path: Path, outcome: Outcome) -> Replay | None:
    """Consume a run's journal. Return None if no part has finished, or if the job fails anyway."""
    try:
        if not (isinstance(outcome, Failed) and outcome.retry):
            return None
        journal = path.read_bytes()
        parts, has_ended = read_run_journal(journal)
    except (OSError, *NOT_DECODABLE) as error:
        log.warning("the parts of a failed run are read again, without %s: %s", path, error)
        return None
    finally:
        discard_file(path)
    return Replay(journal, outcome, not has_ended) if parts else None
