"""Fakes and sample values for testing the script's side of a loop without nodes."""

from map_reduce.client.loops.feeder import LoopInput
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.work import Functions, TaskRules
from map_reduce.scheduling.loops.ledger import LoopBatch
from map_reduce.scheduling.loops.scheduler import LoopScheduler, LoopSettings

JOB_ID = "ab" * 32


class Clock:
    """A replacement for the ``time`` module, which advances only on request."""

    def __init__(self, monkeypatch, *modules):
        self.now_s = 100.0
        for module in modules:
            monkeypatch.setattr(module, "time", self)

    def monotonic(self):
        return self.now_s

    def advance(self, seconds):
        self.now_s += seconds

    sleep = advance

    def delay_each(self, items, seconds):
        for item in items:
            self.advance(seconds)
            yield item


class ManualScheduler(LoopScheduler):
    """A scheduler that starts no attempts, and whose properties a test can set."""

    batches_wanted = 6
    has_cache = has_calls_to_await = awaits_gpus = False
    calls = None

    def __init__(self, clock):
        super().__init__(LoopSettings(JOB_ID, TaskRules(), 3), clock.monotonic)

    def add_items(self, first, count):
        split = InlineItems(b"items", count, first, False)
        self.add(LoopBatch(split, Functions(b"", None, b"")))

    def complete_next(self, left_out=()):
        self.ledger.complete_with_outcomes(self.ledger.peek(), b"", left_out=left_out)


def make_member(port, incarnation=0):
    return Member(Address("127.0.0.1", port), incarnation)


def make_input(items, length=None, *, start_singly=False, can_change=False, kind=LoopInput):
    return kind(iter(items), length, start_singly=start_singly, can_change=can_change)


def fail_after(items, error):
    yield from items
    raise error
