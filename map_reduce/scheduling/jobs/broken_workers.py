"""The part of the retry policy that chooses a task's worker process after one has broken.

``execution/diagnostics/worker_health.py`` describes when a worker hands records over. Other workers
have often lost their connections at the same moment, so these records get a process that is new.

None of this state is stored. After a takeover, a record can therefore get more calls.
"""

from __future__ import annotations

from map_reduce.messages.work import Failed, Rest, WorkerChoice
from map_reduce.scheduling.jobs.tasks import Task

REPLACED_WORKERS_MAX = 1000
"""Number of a task's attempts that can replace a worker without counting as failures.

Beyond it, each error counts against its record. The limit is high, because an outage of a database
can break all workers of a cluster at the same time.
"""

WORN_OUT_WORKERS_MAX = 5
"""Number of consecutive records that can break new workers after the same number of calls.

Up to this number, they are taken for adjacent bad records.
"""


def choose_worker(task: Task) -> WorkerChoice:
    """Return the kind of process in which a task's next attempt runs."""
    if task.replaced_workers >= REPLACED_WORKERS_MAX:
        return WorkerChoice.FINAL
    return WorkerChoice.NEW if task.list_handovers() else WorkerChoice.ANY


def is_wearing_out_workers(task: Task, failed: Failed) -> bool:
    """Record a second declaration, and return whether the task's earlier records are the cause.

    A task that cannot be divided repeats them in each new worker. If they use that worker up, every
    later record or item would be skipped, one after the other.
    """
    assert failed.suspect is not None
    items_before = int(failed.suspect.call.partition(":")[2] or 1) - 1
    calls_before = failed.record - task.place[1] + items_before - len(task.known_bad)
    task.worker_lifetimes = (*task.worker_lifetimes, calls_before)[-WORN_OUT_WORKERS_MAX:]
    return calls_before > 0 and task.worker_lifetimes.count(calls_before) == WORN_OUT_WORKERS_MAX


def record_release(task: Task, rest: Rest) -> None:
    """Record why an attempt has released records. Call this before the task is divided."""
    if rest.handover is not None:
        task.hand_over(rest.handover)
