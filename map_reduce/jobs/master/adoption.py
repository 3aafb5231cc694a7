"""Collects the running attempts and the outputs of a job for a master that has taken it over."""

from __future__ import annotations

from map_reduce.jobs.master.context import MasterContext
from map_reduce.jobs.master.journal import Journal
from map_reduce.jobs.scheduling.events import LedgerContents, TakenOver
from map_reduce.jobs.steps import Steps, to_bitmap
from map_reduce.messages import AdoptJob, JobAdopted, Message, OutputKey
from map_reduce.messages.identifiers import Member
from map_reduce.transport.effects import AskAll

ADOPTION_S = 0.5
"""How long a new master waits for the nodes' answers. Later answers are ignored."""


def collect_holdings(
    context: MasterContext, journal: Journal, written: LedgerContents
) -> Steps[TakenOver]:
    """Ask all nodes at once for their attempts and outputs. Returns the scheduler's first event."""
    nodes = context.nodes()
    outputs: dict[Member, list[OutputKey]] = {}
    for win in written.maps:
        key = OutputKey(win.task, win.number, win.epoch, win.first)
        outputs.setdefault(win.node, []).append(key)
    listed = {node.member for node in nodes}
    # Outputs that are no longer needed, or that were on a lost node, can have been made again
    # without any node knowing of it.
    useful = [win for win in written.maps if win.node in listed]
    maps = to_bitmap(win.task for win in useful if not win.first)
    parts = tuple((win.task, win.first) for win in useful if win.first)
    finals = to_bitmap(won.task for won in written.finals)
    master = context.me.member.address
    messages = {
        node.member: AdoptJob(
            journal.job_id,
            journal.epoch,
            master,
            maps,
            finals,
            tuple(outputs.get(node.member, ())),
            parts,
            journal.stage,
        )
        for node in nodes
    }
    replies: dict[Member, Message] = yield AskAll(messages, ADOPTION_S)
    holdings = {node: reply for node, reply in replies.items() if isinstance(reply, JobAdopted)}
    return TakenOver(nodes, written, holdings)
