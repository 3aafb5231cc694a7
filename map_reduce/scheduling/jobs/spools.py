"""Divides and rejoins the tasks that map a part of a ``Source``.

Two reads of a part can give its records in different orders, so all tasks of a part must get their
records from the same read. The part's first task, its *head*, calls the user's function. It can
store the records that it does not map in a *spool* (``execution/sources/spool.py``). Therefore:

- the part is divided only when the head is committed, and only at the start of its spool;
- the other tasks read the spool, and are divided like any task;
- if the head's output is lost, the other tasks are discarded, and the head maps the whole part;
- a new master adopts only attempts at a whole part, because it cannot know the others' spools.
"""

from __future__ import annotations

from map_reduce.messages import MapOutput
from map_reduce.scheduling.jobs.task_divider import TaskDivider
from map_reduce.scheduling.jobs.task_queue import TaskQueue
from map_reduce.scheduling.jobs.tasks import MapTask


def queue_spooled_records(
    head: MapTask, output: MapOutput, divider: TaskDivider, queue: TaskQueue, slots: int
) -> None:
    """Queue tasks for the spool of a head that is about to be committed."""
    assert output.spool is not None
    assert output.rest is not None
    head.records = output.spool.count
    # These refer to the positions of records in earlier reads.
    head.known_bad = head.handovers = ()
    head.endings = ()
    divider.requeue_released(head, output.rest, queue, slots)
