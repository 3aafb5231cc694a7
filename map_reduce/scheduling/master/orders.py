"""Sends a master's orders to nodes, and turns the responses into scheduler events."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from map_reduce.errors import ClusterError
from map_reduce.messages import (
    Allowance,
    AttemptId,
    Busy,
    Done,
    ItemResponse,
    JobSpec,
    MapWork,
    Queued,
    Rejected,
    SetCallQuota,
    StartAttempt,
    StopAttempt,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.jobs.effects import Allow, Share, Start, Stop, Withdraw
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken, AttemptWithdrawn, Event
from map_reduce.scheduling.jobs.tasks import NO_STAGE, StageTasks
from map_reduce.scheduling.master.context import OrderSender

log = logging.getLogger(__name__)


class Orders:
    """Sends the orders of one job's master.

    Args:
        post: the node's shared sender, which batches the orders of all its masters by destination.
        me: the address to which nodes send their reports about attempts.
        timeout_s: the timeout for attempts if the job does not set one.
        on_event: called with the event that results from a response.
    """

    def __init__(
        self,
        post: OrderSender,
        me: Address,
        spec: JobSpec,
        epoch: int,
        timeout_s: float,
        on_event: Callable[[Event], object],
    ) -> None:
        self._sender = post
        self._me = me
        self._spec = spec
        self._epoch = epoch
        # Omit the avoided nodes: only the scheduler needs them, and they would enlarge every order.
        self._rules = replace(
            spec.rules, timeout_s=spec.rules.timeout_s or timeout_s, avoided_nodes=()
        )
        self._on_event = on_event

    def start(self, effect: Start, stage: StageTasks = NO_STAGE) -> None:
        """Queue an order to start an attempt. The next :meth:`flush` sends it."""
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
            worker=effect.worker,
        )
        on_response = partial(self._on_start_response, effect.attempt, effect.node)
        self._sender.put(effect.node.address, effect.attempt, order, on_response)

    def stop(self, effect: Stop) -> None:
        """Queue an order to stop an attempt. The next :meth:`flush` sends it.

        If the order to start the attempt has not been sent yet, neither order is sent.
        """
        node = effect.node.address
        attempt = effect.attempt
        if not self._sender.withdraw(node, attempt):
            order = StopAttempt(attempt, self._epoch)
            self._sender.put(node, order, order, partial(_on_stop_response, effect))

    def withdraw(self, effect: Withdraw) -> None:
        """Queue an order to stop an attempt only if it is still waiting for a slot."""

        def answered(answer: ItemResponse | ClusterError) -> None:
            # If the response is lost, the node's heartbeats show that the attempt is gone.
            if isinstance(answer, Done):
                self._on_event(AttemptWithdrawn(effect.attempt, effect.node))

        order = StopAttempt(effect.attempt, self._epoch, if_waiting=True)
        self._sender.put(effect.node.address, order, order, answered)

    def update_quota(self, effect: Allow) -> None:
        """Queue a quota update for an attempt, replacing any update that has not been sent yet.

        The response is ignored, because heartbeats show which quota the attempt has.
        """
        order = SetCallQuota(effect.attempt, self._epoch, effect.allowance)
        self._sender.put(effect.node.address, (SetCallQuota, effect.attempt), order, lambda _: None)

    def share(self, effect: Share) -> None:
        """Queue a notice to an attempt that slots are idle. The response is ignored."""
        # Send a quota with an outdated version, so that the attempt ignores it and keeps its
        # current quota.
        outdated = Allowance(version=-1)
        order = SetCallQuota(effect.attempt, self._epoch, outdated, has_idle_slots=True)
        self._sender.put(effect.node.address, (Share, effect.attempt), order, lambda _: None)

    def flush(self) -> None:
        self._sender.flush()

    def _on_start_response(
        self, attempt: AttemptId, node: Member, answer: ItemResponse | ClusterError
    ) -> None:
        """Turn a node's response to a start order, or the request's failure, into an event."""
        if isinstance(answer, Done | Queued):
            self._on_event(AttemptTaken(attempt, node, isinstance(answer, Queued)))
        elif isinstance(answer, Busy):
            self._on_event(AttemptRefused(attempt, node, busy=True))
        else:
            reason = str(answer)
            if isinstance(answer, Rejected):
                reason = f"{node.address} refused it: {answer.reason}"
            log.info("%s did not accept %s: %s", node, attempt, reason)
            self._on_event(AttemptRefused(attempt, node, busy=False, reason=reason))


def strip_quota_lease(effect: Start) -> Start:
    """Return a copy of a start effect whose attempt makes no calls until its quota is renewed."""
    work = effect.work
    assert isinstance(work, MapWork)
    assert work.calls is not None
    calls = replace(work.calls, allowance=replace(work.calls.allowance, lease_s=0.0))
    return replace(effect, work=replace(work, calls=calls))


def _on_stop_response(effect: Stop, answer: ItemResponse | ClusterError) -> None:
    # A failed stop only occupies a slot for a while, since heartbeats list the attempt again.
    if not isinstance(answer, Done):
        log.info("%s did not stop %s: %s", effect.node, effect.attempt, answer)
