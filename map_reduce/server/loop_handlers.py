"""Adds a node's handlers for loops, which users can inspect and cancel like jobs."""

from __future__ import annotations

from map_reduce.messages import CancelJob, Done, GetJob, GetTasks, Message, ReleaseJob
from map_reduce.messages.identifiers import Member
from map_reduce.scheduling.jobs.job_failures import CANCELLED
from map_reduce.scheduling.loops.lender import Lender
from map_reduce.scheduling.master.registry import RELEASED
from map_reduce.server.job_handlers import RequestTable
from map_reduce.system.names import user_name


def add_loop_handlers(jobs: RequestTable, lender: Lender, me: Member) -> RequestTable:
    """Return the job handlers, extended to cover the loops on this node."""
    board = lender.board

    def end(message: CancelJob | ReleaseJob) -> Message:
        if not board.has(message.job_id):
            reply: Message = jobs[type(message)](message)
            return reply
        reason = RELEASED
        if isinstance(message, CancelJob):
            reason = f"{CANCELLED} by {message.by or user_name()}"
        lender.end(message.job_id, reason, notifies_others=True)
        return Done()

    return {
        **jobs,
        **lender.answers(),
        GetJob: lambda m: board.status(m.job_id, me) or jobs[GetJob](m),
        GetTasks: lambda m: board.tasks(m.job_id) or jobs[GetTasks](m),
        CancelJob: end,
        ReleaseJob: end,
    }
