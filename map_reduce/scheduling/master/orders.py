"""Sends a master's orders to nodes, and turns the answers into events for its scheduler."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from map_reduce.errors import ClusterError
from map_reduce.messages import (
    Allowance,
    AllowCalls,
    Answer,
    AttemptId,
    Busy,
    Done,
    JobSpec,
    MapWork,
    No,
    Queued,
    StartAttempt,
    StopAttempt,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.jobs.effects import Allow, Share, Start, Stop, Withdraw
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken, AttemptWithdrawn, Event
from map_reduce.scheduling.jobs.tasks import NO_STAGE, StageTasks
from map_reduce.scheduling.master.context import OrderPost

log = logging.getLogger("map_reduce.jobs.master.orders")


class Orders:
    """Sends the orders of one job's master.

    Args:
        post: the node's post, which sends the orders of all its masters to one node together.
        me: the address to which nodes report attempts.
        timeout_s: the attempts' time limit if the job sets none.
        on_event: called with each answer, as an event.
    """

    def __init__(
        self,
        post: OrderPost,
        me: Address,
        spec: JobSpec,
        epoch: int,
        timeout_s: float,
        on_event: Callable[[Event], object],
    ) -> None:
        self._post = post
        self._me = me
        self._spec = spec
        self._epoch = epoch
        # Only the scheduler needs the list of nodes, which would make every order long.
        self._rules = replace(
            spec.rules, timeout_s=spec.rules.timeout_s or timeout_s, avoided_nodes=()
        )
        self._on_event = on_event

    def start(self, effect: Start, stage: StageTasks = NO_STAGE) -> None:
        """Send an order to start an attempt with the next :meth:`flush`."""
        order = StartAttempt(
            attempt=effect.attempt,
            epoch=self._epoch,
            master=self._me,
            functions=self._spec.functions,
            work=effect.work,
            rules=self._rules,
            careful=effect.careful,
            skipping=effect.skipping,
            side_inputs=stage.side_inputs,
            stage_label=stage.label,
            is_intermediate=stage.is_intermediate,
        )
        answered = partial(self._on_start_answer, effect.attempt, effect.node)
        self._post.put(effect.node.address, effect.attempt, order, answered)

    def stop(self, effect: Stop) -> None:
        """Send an order to stop an attempt with the next :meth:`flush`. If the order to start it
        was not sent yet, drop both."""
        node = effect.node.address
        attempt = effect.attempt
        if not self._post.withdraw(node, attempt):
            order = StopAttempt(attempt, self._epoch)
            self._post.put(node, order, order, partial(_on_stop_answer, effect))

    def withdraw(self, effect: Withdraw) -> None:
        """Send an order to stop an attempt that has not begun with the next :meth:`flush`."""

        def answered(answer: Answer | ClusterError) -> None:
            if isinstance(answer, Done):  # if this is lost, heartbeats show that it is gone
                self._on_event(AttemptWithdrawn(effect.attempt, effect.node))

        order = StopAttempt(effect.attempt, self._epoch, if_waiting=True)
        self._post.put(effect.node.address, order, order, answered)

    def allow(self, effect: Allow) -> None:
        """Send an allowance with the next :meth:`flush`, in place of one that still waits. The
        answer does not matter: heartbeats show which one the attempt has."""
        order = AllowCalls(effect.attempt, self._epoch, effect.allowance)
        self._post.put(effect.node.address, (AllowCalls, effect.attempt), order, lambda _: None)

    def share(self, effect: Share) -> None:
        """Send word of idle slots with the next :meth:`flush`. The answer does not matter."""
        outdated = Allowance(version=-1)  # so the attempt keeps the one that it has
        order = AllowCalls(effect.attempt, self._epoch, outdated, has_idle_slots=True)
        self._post.put(effect.node.address, (Share, effect.attempt), order, lambda _: None)

    def flush(self) -> None:
        self._post.flush()

    def _on_start_answer(
        self, attempt: AttemptId, node: Member, answer: Answer | ClusterError
    ) -> None:
        """Turn a node's answer to an order, or its silence, into an event."""
        if isinstance(answer, Done | Queued):
            self._on_event(AttemptTaken(attempt, node, isinstance(answer, Queued)))
        elif isinstance(answer, Busy):
            self._on_event(AttemptRefused(attempt, node, busy=True))
        else:
            reason = str(answer)
            if isinstance(answer, No):
                reason = f"{node.address} refused it: {answer.reason}"
            log.info("%s did not accept %s: %s", node, attempt, reason)
            self._on_event(AttemptRefused(attempt, node, busy=False, reason=reason))


def without_lease(effect: Start) -> Start:
    """Return the start of an attempt that begins no call until its allowance is renewed."""
    work = effect.work
    assert isinstance(work, MapWork)
    assert work.calls is not None
    calls = replace(work.calls, allowance=replace(work.calls.allowance, lease_s=0.0))
    return replace(effect, work=replace(work, calls=calls))


def _on_stop_answer(effect: Stop, answer: Answer | ClusterError) -> None:
    if not isinstance(answer, Done):  # costs a slot some time; heartbeats name it again
        log.info("%s did not stop %s: %s", effect.node, effect.attempt, answer)
