"""A simulated script: the user's ``for`` loop, and each loop's driver and links to the nodes."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count

from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes
from map_reduce.client.loops.driver import TICK_S
from map_reduce.messages.base import Message
from map_reduce.messages.call_streams import FeedCallStream
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.loops import (
    EndLoop,
    GetLoopEvents,
    LinkCleared,
    LoopCapacity,
    LoopEvents,
    LoopFinished,
    LoopOrder,
    PutData,
    SendLoopOrders,
    keep_alive_name,
)
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.timeouts import QUOTA_LEASE_S
from map_reduce.messages.work import StartAttempt, TaskRules
from map_reduce.scheduling.loops.batches import BatchScheduler
from map_reduce.scheduling.loops.call_streams import CallStreamScheduler
from map_reduce.scheduling.loops.ledger import ItemOutcomes, LoopBatch
from map_reduce.scheduling.loops.scheduler import LoopScheduler, LoopSettings
from map_reduce.testing.virtual_cluster.world import SECOND_US
from simulation.loops.judge import LARGE_ITEM_BYTES, UNCONSUMED_BYTES_MAX, LoopJudge, list_items
from simulation.loops.node import LendingNode
from simulation.loops.plan import QUICK_S, ScriptPlan
from simulation.loops.world import LoopWorld

ATTEMPTS_MAX = 4
BATCH_ITEMS_MAX = 30
RETRY_US = SECOND_US // 2

_LARGE_ITEM = bytes(LARGE_ITEM_BYTES)


class SimulatedScript:
    """A simulated script that takes a result from each of its loops in turn, like ``zip``.

    The script owns its loops' simulation events, so they are delayed or dropped when it is paused
    or killed.
    """

    def __init__(self, world: LoopWorld, plan: ScriptPlan, judges: list[LoopJudge]) -> None:
        self.world = world
        self.up = True
        self.paused_until_us = 0
        self.asleep_until_us = 0
        self.loops = [SimulatedLoop(self, judge) for judge in judges]
        self._plan = plan
        self._taken = 0
        self._is_in_body = False

    @property
    def is_connected(self) -> bool:
        return self.up and self.world.time.now_us >= self.asleep_until_us

    def later(self, seconds: float, action: Callable[[], None]) -> None:
        self.world.time.at(int(seconds * SECOND_US), self, action)

    def read(self) -> None:
        """Consume the available results until the body of the ``for`` loop has to run."""
        while not self._is_in_body:
            loop = self.loops[self._taken % len(self.loops)]
            if not loop.take():
                if loop.judge.is_over:
                    self.leave()
                return
            self._taken += 1
            if self._plan.body_s and loop is self.loops[-1]:
                self._is_in_body = True
                self.later(self._plan.body_s, self._end_body)

    def leave(self) -> None:
        for loop in self.loops:
            loop.close()

    def _end_body(self) -> None:
        self._is_in_body = False
        self.read()


class SimulatedLoop:
    """A loop that feeds and reads the real scheduler, as ``client/loops/map_loop.py`` does."""

    def __init__(self, script: SimulatedScript, judge: LoopJudge) -> None:
        self.script = script
        self.judge = judge
        self.world = script.world
        self.code = CodeBytes(judge.job_id.encode(), b"", ())
        self.code.name = "code"
        plan = judge.plan
        now_s = self.world.time.now_s
        rules = TaskRules(skips=plan.skips, backups=plan.backups)
        # With so few items, a loop of known length would start all of its call streams immediately.
        # Some loops therefore hide their length.
        length = None if plan.limits is not None and plan.items % 2 else plan.items
        settings = LoopSettings(judge.job_id, rules, ATTEMPTS_MAX, QUOTA_LEASE_S, length)
        settings = settings._replace(untaken_bytes_max=UNCONSUMED_BYTES_MAX)
        self.scheduler: LoopScheduler = BatchScheduler(settings, now_s)
        if plan.limits is not None:
            self.scheduler = CallStreamScheduler(settings, plan.limits, now_s)
        self.links: dict[Member, _SimulatedLink] = {}
        self._link_numbers = count(1)
        self._has_begun = False
        self._waiting: dict[int, ItemOutcomes] = {}  # first item -> unconsumed outcomes
        self._added = self._taken = self._buffered = 0

    def take(self) -> bool:
        """Consume one outcome, or return False if none is ready. The first call starts the loop."""
        if self.judge.is_over:
            return False
        if not self._has_begun:
            self._has_begun = True
            self.script.later(0, self._tick)
        if not self._buffered:
            first = self._taken if self.judge.plan.is_ordered else next(iter(self._waiting), -1)
            if (outcomes := self._waiting.pop(first, None)) is None:
                self._await_outcomes()
                return False
            self._buffered = outcomes.end - outcomes.first
            self.judge.record_taken(first)
            self.scheduler.ledger.record_taken([first])
        self._buffered -= 1
        self._taken += 1
        if self._taken == self.judge.plan.items:
            self.judge.check_end(None)
            self.close()
        return True

    def _await_outcomes(self) -> None:
        plan = self.judge.plan
        scheduler = self.scheduler
        ledger = self.scheduler.ledger
        if ledger.failure is not None:
            self.judge.check_end(ledger.failure)
            self.close()
            return
        functions, _ = BatchDependencies(self.code).make_reference(self.judge.job_id)
        while self._added < plan.items and len(ledger.batches) < scheduler.batches_wanted:
            size = 1 if plan.limits else self.world.draw.within(1, BATCH_ITEMS_MAX)
            data = _LARGE_ITEM if self._added in plan.large_items else b""
            split = InlineItems(data, min(size, plan.items - self._added), self._added, keyed=False)
            scheduler.add(LoopBatch(split, functions, item_s=QUICK_S))
            self._added += split.count
        self._send_orders()

    def close(self) -> None:
        if not self.judge.is_over:
            self.judge.record_over()
            self.scheduler.finish(is_done=False)
            for link in self.links.values():
                link.close([EndLoop()])

    def lose(self, member: Member) -> None:
        if not self.judge.is_over and (link := self.links.pop(member, None)) is not None:
            link.close([])
            self.scheduler.lose(member, "it is silent")

    def act(self) -> None:
        """React to an event: collect new outcomes, send pending orders, and let the script read."""
        ledger = self.scheduler.ledger
        for outcomes in ledger.outcomes:
            self.judge.check_outcomes(outcomes)
            self._waiting[outcomes.first] = outcomes
        ledger.outcomes.clear()
        if ledger.failure is not None:
            self.judge.record_error_ready()
        self._send_orders()
        self.script.read()

    def _send_orders(self) -> None:
        if not self.judge.is_over:
            for member, order in self.scheduler.take_orders():
                self.judge.check_order(order)
                self.links[member].orders.append(order)
            for link in self.links.values():
                link.flush()

    def _tick(self) -> None:
        if self.judge.is_over:
            return
        for number, node in self.world.nodes.items():
            if node.is_reachable and (member := name_member(number)) not in self.links:
                self.links[member] = _SimulatedLink(self, number, next(self._link_numbers))
                self.scheduler.pending_nodes.add(member)
        self.scheduler.tick()
        self.scheduler.update_members([*self.links])
        self.act()
        self.judge.check_waiting()
        self.script.later(TICK_S, self._tick)


class _SimulatedLink:
    """A loop's connection to one node. Each request is retried until its reply is received."""

    def __init__(self, loop: SimulatedLoop, node: int, number: int) -> None:
        self.orders: list[LoopOrder] = [PutData(loop.code.name, loop.code.data)]
        self._loop = loop
        self._world = loop.world
        self._node_number = node
        self._number = number
        self._job_id = loop.judge.job_id
        self._member = name_member(node)
        self._ordered = self._received = 0
        self._is_open = True
        self._is_sending = False
        self._node.attendances[keep_alive_name(self._job_id, number)] = self._is_attending
        self._fetch()

    @property
    def _node(self) -> LendingNode:
        return self._world.nodes[self._node_number]

    def flush(self) -> None:
        if self.orders and not self._is_sending:
            orders = tuple(self.orders)
            self.orders = []
            self._is_sending = True
            self._send(SendLoopOrders(self._job_id, self._number, self._ordered, orders))

    def close(self, last_orders: list[LoopOrder]) -> None:
        self._is_open = False
        self.orders = last_orders
        self.flush()

    def _is_attending(self) -> bool:
        return self._is_open and self._loop.script.is_connected and self._node.is_reachable

    def _fetch(self) -> None:
        self._send(GetLoopEvents(self._job_id, self._number, self._received, self._ordered))

    def _send(self, request: Message) -> None:
        self._world.time.at(self._world.draw_delay_us(), None, self._deliver, request)

    def _deliver(self, request: Message) -> None:
        world = self._world
        node = self._node
        script = self._loop.script

        def send_reply(reply: Message) -> None:
            if node.is_reachable:
                world.time.at(world.draw_delay_us(), script, self._receive, request, reply)
            else:
                repeat()

        def repeat() -> None:
            if self._is_open:
                world.time.at(RETRY_US, script, self._send, request)

        world.trace.record(
            world.time.now_us, isinstance(request, SendLoopOrders), self._node_number, 0
        )
        if not node.is_reachable:
            repeat()
            return
        if isinstance(request, SendLoopOrders):
            world.log(self._job_id, "to", self._member, *map(_describe, request.orders))
        node.ask(request, send_reply)

    def _receive(self, request: Message, reply: Message) -> None:
        loop = self._loop
        scheduler = self._loop.scheduler
        member = self._member
        if isinstance(request, SendLoopOrders):
            self._ordered = self._ordered + 1
            self._is_sending = False
        if not self._is_open:
            self.flush()
            return
        if not isinstance(reply, LoopCapacity):
            self._world.log(self._job_id, "from", member, reply)
        if isinstance(reply, LoopCapacity):
            scheduler.record_capacity(member, reply)
        elif isinstance(reply, LoopEvents):
            self._received += len(reply.events)
            for event in reply.events:
                scheduler.handle_event(member, event)
            self._fetch()
        elif isinstance(reply, LoopFinished):
            loop.close()
        else:
            if isinstance(reply, LinkCleared) and reply.calls_started is not None:
                scheduler.settle_calls(member, dict(reply.calls_started))
            loop.lose(member)
        loop.act()


def _describe(order: LoopOrder) -> object:
    """Return a summary of an order for the trace, omitting the data of its items."""
    if isinstance(order, FeedCallStream) and order.items:
        return "FeedCallStream", order.attempt, list_items(order)
    if isinstance(order, StartAttempt):
        return "StartAttempt", order.attempt, list_items(order)
    return order


def name_member(number: int) -> Member:
    return Member(Address("node", number + 1), 0)
