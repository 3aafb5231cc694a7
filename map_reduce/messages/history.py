"""Messages about the history of finished jobs (``scheduling/history/store.py``)."""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response
from map_reduce.messages.jobs import Figures, Progress
from map_reduce.messages.tally import Tally
from map_reduce.messages.timeline import Timeline
from map_reduce.messages.work import Failure

PAST_JOBS_MAX = 500
"""Maximum number of finished jobs per listing, which amounts to about 100 kB."""

PAST_LINES_MAX = 16
"""Maximum number of full history entries per response: typically 20 kB, at most 512 kB."""


class PastJobStart(msgspec.Struct, frozen=True, array_like=True):
    """The leading fields of a finished job's history entry.

    Attributes:
        submitted_at_s: a Unix time from the client's clock.
        ended_at_s: a Unix time, as estimated by the job's last master.
        epoch: the number of masters that the job had.
        skipped: the number of skipped records and keys.
    """

    job_id: str
    name: str
    submitted_at_s: float
    ended_at_s: float
    epoch: int
    progress: Progress
    skipped: int


class PastJobSummary(PastJobStart, frozen=True, array_like=True):
    """The summary of a :class:`PastJob` that job listings show."""

    owner: str = ""
    title: str = ""


class PastJob(PastJobStart, frozen=True, array_like=True):
    """A finished job's history entry.

    Entries stay on disk for weeks, so new fields, both here and in nested values, must come last
    and have a default.
    """

    failure: Failure | None = None
    tally: Tally = Tally()
    figures: Figures = Figures()
    timeline: Timeline = Timeline()
    command: str = ""  # unused; releases up to 0.11 stored the script's command line
    owner: str = ""
    title: str = ""


class ListPastJobs(ClientRequest, frozen=True):
    """List finished jobs, newest first. Response: PastJobSummaries.

    Attributes:
        before_s, before_id: the pagination cursor. The list continues after the job with this
            finish time and id.
        id_prefix: only list jobs whose ids start with this prefix.
    """

    before_s: float
    before_id: str = ""
    id_prefix: str = ""


class PastJobSummaries(Response, frozen=True, tag="PastJobLines"):
    lines: tuple[PastJobSummary, ...]
    more: bool
    known: int = 0  # total number of finished jobs that the node knows


class GetPastJobs(ClientRequest, frozen=True):
    """Request the full history entries of these jobs. Response: PastJobs."""

    job_ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=PAST_LINES_MAX)]


class PastJobs(Response, frozen=True):
    """History entries, encoded as the lines of the history file. Unknown jobs are omitted."""

    lines: tuple[bytes, ...]


class GetNewPastJobIds(NodeRequest, frozen=True, tag="NewPastJobs"):
    """Request the ids of the jobs added to a node's history after the first ``upto``.

    Response: PastJobIds.
    """

    incarnation: Count
    upto: Count


class PastJobIds(Response, frozen=True):
    """The ids of the jobs added to a node's history, with the cursor for the next request.

    ``incarnation`` changes whenever the node restarts, and the numbering then starts over.
    """

    incarnation: int
    upto: int
    job_ids: tuple[str, ...]
