"""Messages about ended jobs, which ``scheduling/history/store.py`` keeps."""

from typing import Annotated

import msgspec

from map_reduce.messages.base import ClientRequest, Count, NodeRequest, Response
from map_reduce.messages.jobs import Figures, Progress
from map_reduce.messages.tally import Tally
from map_reduce.messages.timeline import Timeline
from map_reduce.messages.work import Failure

PAST_JOBS_MAX = 500
"""Most ended jobs in one list: about 100 kB."""

PAST_LINES_MAX = 16
"""Most complete lines of the history in one answer: about 20 kB, and 512 kB at most."""


class PastJobStart(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of an ended job.

    Times are seconds since 1970: ``submitted_at_s`` by the client's clock, ``ended_at_s`` by that
    of the job's last master. The ``epoch`` is the number of masters that the job had.
    """

    job_id: str
    name: str
    submitted_at_s: float
    ended_at_s: float
    epoch: int
    progress: Progress
    skipped: int  # records and keys that were skipped


class PastJobLine(PastJobStart, frozen=True, array_like=True):
    """What lists of jobs show of a :class:`PastJob`."""

    owner: str = ""
    title: str = ""


class PastJob(PastJobStart, frozen=True, array_like=True):
    """An ended job. Files keep it for weeks, so new fields, here and in its values, must come last
    and have a default."""

    failure: Failure | None = None
    tally: Tally = Tally()
    figures: Figures = Figures()
    timeline: Timeline = Timeline()
    command: str = ""  # that started the job's script
    owner: str = ""
    title: str = ""


class ListPastJobs(ClientRequest, frozen=True):
    """Ask for ended jobs, the latest first: those whose ids have this ``beginning``, after the job
    that ended at ``before_s`` and has the id ``before_id``. -> PastJobLines"""

    before_s: float
    before_id: str = ""
    beginning: str = ""


class PastJobLines(Response, frozen=True):
    lines: tuple[PastJobLine, ...]
    more: bool
    known: int = 0  # total number of ended jobs that the node knows


class GetPastJobs(ClientRequest, frozen=True):
    """Ask for the lines of these jobs in the history. -> PastJobs"""

    job_ids: Annotated[tuple[str, ...], msgspec.Meta(max_length=PAST_LINES_MAX)]


class PastJobs(Response, frozen=True):
    """Each line as it is in the file; unknown jobs are left out."""

    lines: tuple[bytes, ...]


class NewPastJobs(NodeRequest, frozen=True):
    """Ask which ended jobs are new to the node since its ``upto``-th one. -> PastJobIds"""

    life: Count
    upto: Count


class PastJobIds(Response, frozen=True):
    """``life`` changes at each start of the node: then the numbers begin again."""

    life: int
    upto: int
    job_ids: tuple[str, ...]
