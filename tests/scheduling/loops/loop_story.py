"""A test harness that stands in for a loop scheduler's driver and nodes."""

import math

from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.loops import LoopCapacity
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.tally import BadRecord, Suspect
from map_reduce.messages.work import Failed, Failure, Functions, TaskRules
from map_reduce.scheduling.loops.batches import BatchScheduler
from map_reduce.scheduling.loops.call_streams import CallStreamScheduler
from map_reduce.scheduling.loops.ledger import LoopBatch
from map_reduce.scheduling.loops.scheduler import LoopSettings

A, B, C = (Member(Address("127.0.0.1", port), 0) for port in (1, 2, 3))


class LoopStory:
    """Drives a loop scheduler one message at a time.

    ``slots`` maps each node to its slot count. ``orders`` collects all (node, order) pairs.
    """

    def __init__(
        self,
        slots,
        limits=None,
        *,
        lease_s=math.inf,
        length=None,
        workers_max=None,
        untaken_bytes_max=math.inf,
        **rules,
    ):
        self.now_s, self.items, self.orders = 0.0, 0, []
        settings = LoopSettings("loop", TaskRules(**rules), 4, lease_s, length, workers_max)
        settings = settings._replace(untaken_bytes_max=untaken_bytes_max)
        if limits is None:
            self.scheduler = BatchScheduler(settings, lambda: self.now_s)
        else:
            self.scheduler = CallStreamScheduler(settings, limits, lambda: self.now_s)
        self.ledger = self.scheduler.ledger
        for member, count in slots.items():
            self.scheduler.record_capacity(member, LoopCapacity(count))

    def act(self):
        """Return the new orders."""
        orders = self.scheduler.take_orders()
        self.orders += orders
        return orders

    def add(self, *sizes):
        for size in sizes:
            split = InlineItems(b"", size, self.items, False)
            self.scheduler.add(LoopBatch(split, Functions(b"", None, b"")))
            self.items += size
        return self.act()

    def hear(self, member, event):
        self.scheduler.handle_event(member, event)
        return self.act()

    def lose(self, member):
        self.scheduler.lose(member, "it is silent")
        return self.act()

    def tick(self, seconds):
        self.now_s += seconds
        self.scheduler.tick()
        return self.act()

    @property
    def answered(self):
        """Return the sorted indices of the items with outcomes, including any duplicates."""
        return sorted(n for one in self.ledger.outcomes for n in range(one.first, one.end))


def failed_at(number, kind="MapError", *, record=0, retry=True, sure=False, is_local=False):
    suspect = Suspect("map", number, BadRecord(f"item {number}", "", kind), kind, sure)
    failure = Failure(kind, f"at item {number}")
    return Failed(failure, retry, suspect=suspect, is_local=is_local, record=record)
