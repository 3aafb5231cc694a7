"""A fake cluster made of a few dictionaries, for testing the scheduler.

The nodes run nothing. A map output is a list of sizes for its split, and a reduce output lists
every (split, partition) that it was built from. This lets a test check a finished job for missing,
duplicated or reordered segments. The invariants are checked after every event.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import chain

from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.messages import (
    AttemptEnded,
    AttemptId,
    AttemptsRunning,
    BadRecord,
    Counts,
    Failed,
    Failure,
    FileText,
    FileTexts,
    Functions,
    InlineItems,
    JobAdopted,
    JobSpec,
    KeptOutput,
    MapOutput,
    MapWork,
    Outcome,
    OutputKey,
    OutputPart,
    RecordsReturned,
    ReduceOutput,
    ReduceWork,
    Rest,
    Running,
    Skipping,
    SmallFile,
    Split,
    Suspect,
    Tally,
    TextFormat,
    WholeWork,
    Work,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.splits import PartItems, SourcePart
from map_reduce.messages.timeouts import NO_NODE_S_MAX
from map_reduce.messages.work import Cause
from map_reduce.scheduling.jobs.effects import Commit, SchedulerEffect, Share, Start, Stop, Withdraw
from map_reduce.scheduling.jobs.events import (
    AttemptRefused,
    AttemptTaken,
    Committed,
    Event,
    LedgerContents,
    NodesKnown,
    NodeSlots,
    TakenOver,
    Tick,
)
from map_reduce.scheduling.jobs.partitioning import partitions_for
from map_reduce.scheduling.jobs.scheduler import JobScheduler, SchedulerLimits
from map_reduce.scheduling.jobs.stored_state import JobEnd
from simulation.jobs.checks import SchedulerCheck

MIB = 1 << 20
SILENCE_S_MAX = 4.0
UNLISTED_S_MAX = 40.0
SLOTS = 4
"""The slot count that the submitting client sees. Most tests use two nodes with two slots each."""


def member(port: int, incarnation: int = 1) -> Member:
    return Member(Address("10.0.0.1", port), incarnation)


def items(index: int) -> Split:
    return InlineItems(b"", 10, index, False)


def lines(index: int, path: str = "/data/big.txt") -> Split:
    return FileText(path, index * 100, index * 100 + 100, index, 10**6, 0, TextFormat())


def source_part(index: int) -> Split:
    return SourcePart(f"part {index}", 1, b"")


def small_files(*names: str) -> Split:
    return FileTexts("/data/", "", "", tuple(SmallFile(name, 10, 0, "") for name in names))


def job(
    *splits: Split, readers: tuple[Address, ...] = (), input_bytes: int | None = None
) -> JobSpec:
    total = 100 * len(splits) if input_bytes is None else input_bytes
    functions = Functions(b"", None, b"")
    return JobSpec(
        job_id="job",
        birth=b"",
        name="a job",
        functions=functions,
        combines=False,
        splits=splits,
        partitions=partitions_for(len(splits), SLOTS, total),
        readers=readers,
        input_bytes=total,
        python="3.11",
        submitted_at_s=0.0,
        protocol=PROTOCOL_NUMBER,
    )


def scheduler_of(spec: JobSpec, epoch: int = 1, now_s: float = 0.0, **settings: float):
    bounds = {
        "attempts_max": 3,
        "node_silence_s_max": SILENCE_S_MAX,
        "no_node_s_max": NO_NODE_S_MAX,
        "unlisted_s_max": UNLISTED_S_MAX,
        **settings,
    }
    limits = SchedulerLimits(
        **{n: bounds.pop(n) for n in {*bounds} & {*SchedulerLimits.__struct_fields__}}
    )
    return JobScheduler(spec, limits=limits, epoch=epoch, now_s=now_s, **bounds)


RECORDS = 10
"""The number of records per split."""


def sizes_of(split: int, partitions: int, records: range = range(RECORDS)) -> tuple[int, ...]:
    """Return a split's output size per partition. Some are zero, and adjacent sizes differ."""

    def size(partition: int, end: int) -> int:
        return (split * 7 + partition * 3 + 1) % 4 * (MIB // 8) * end // RECORDS

    return tuple(size(p, records.stop) - size(p, records.start) for p in range(partitions))


@dataclass
class FakeNode:
    slots: int
    running: dict[AttemptId, Work] = field(default_factory=dict)
    skipping: dict[AttemptId, Skipping] = field(default_factory=dict)
    outputs: dict[str, int] = field(default_factory=dict)  # name -> split
    # The outcomes of finished attempts, retained in case another master takes over.
    kept: dict[AttemptId, Outcome] = field(default_factory=dict)
    # The exclusive end of each attempt's range of records or partitions, if it has one.
    ends: dict[AttemptId, int | None] = field(default_factory=dict)
    # The work that each attempt has returned to the scheduler.
    rests: dict[AttemptId, Rest] = field(default_factory=dict)


class FakeCluster:
    """Simulated nodes for a scheduler. The test delivers the pending ``starts`` and ``events``.

    Commits are written immediately, unless the test sets ``writes_at_once`` to False and calls
    :meth:`write` itself. If ``mixed`` is set, two of every three map tasks initially produce output
    that reduce cannot combine with the other outputs.
    """

    def __init__(self, scheduler: JobScheduler) -> None:
        self.scheduler = scheduler
        self.watch = SchedulerCheck(scheduler)
        self.now_s = 0.0
        self.nodes: dict[Member, FakeNode] = {}
        self.starts: list[Start] = []
        self.all_starts: list[Start] = []
        self.stops: list[Stop] = []
        # The withdrawal requests that are awaiting a response.
        self.withdrawals: list[Withdraw] = []
        self.shares: list[Share] = []
        self.events: list[Event] = []
        self.ending: JobEnd | None = None
        self.backups = 0
        self.writes_at_once = True
        self.mixed = False
        # Nodes that can read the input files, although the client does not know that.
        self.unlisted_readers: set[Member] = set()
        # The names of the map outputs that reduce rejects if they are mixed with others.
        self.useless: set[str] = set()
        # The range of records that each map output covers, by output name.
        self.records: dict[str, range] = {}
        # For each map output of a Source, the output of the attempt that has read its records.
        self.reads: dict[str, str] = {}
        # The commits that have not been written yet.
        self.batches: list[Commit] = []
        self.all_batches: list[Commit] = []

    def feed(self, event: Event) -> tuple[SchedulerEffect, ...]:
        effects = self.scheduler.handle(event, self.now_s)
        self.watch.step(effects, self.now_s)
        for effect in effects:
            if isinstance(effect, Start):
                self.backups += self.scheduler.attempts[effect.attempt].backup
                self.starts.append(effect)
                self.all_starts.append(effect)
            elif isinstance(effect, Stop):
                self.stops.append(effect)
                node = self.nodes.get(effect.node)
                if node is not None:
                    node.running.pop(effect.attempt, None)
            elif isinstance(effect, Withdraw):
                self.withdrawals.append(effect)
            elif isinstance(effect, Share):
                self.shares.append(effect)
            elif isinstance(effect, Commit):
                self.batches.append(effect)
                self.all_batches.append(effect)
            else:
                self.ending = effect.ending
        visible = tuple(effect for effect in effects if not isinstance(effect, Commit))
        return visible + self.write() if self.batches and self.writes_at_once else visible

    def write(self) -> tuple[SchedulerEffect, ...]:
        """Write the pending commit to the ledger, and return the scheduler's resulting effects."""
        batch = self.batches.pop()
        self.watch.written(batch)
        return self.feed(Committed(batch.number))

    def tick(self, seconds: float = 1.0, heartbeats: bool = True) -> None:
        self.now_s += seconds
        if heartbeats:
            for at in self.nodes:
                self.feed(self.heartbeat_of(at))
        self.feed(Tick())

    def wait(self, seconds: float, heartbeats: bool = False) -> None:
        """Advance the clock in one-second ticks."""
        for _ in range(int(seconds)):
            if self.ending is None:
                self.tick(1.0, heartbeats)

    def heartbeat_of(self, at: Member) -> AttemptsRunning:
        running = self.nodes[at].running
        return AttemptsRunning("job", at, tuple(Running(attempt, 3, 30) for attempt in running))

    def take_over(self, unresponsive: Collection[Member] = ()) -> None:
        """Replace the master with a new one that recovers from the ledger and the nodes' reports.

        The nodes in ``unresponsive`` do not respond, and keep working for the old master.
        """
        ledger, old = self.watch.ledger, self.scheduler
        if ledger.ending is not None:
            # The job has finished, so there is nothing to take over.
            return
        bounds = {"attempts_max": old.limits.attempts_max, "losses_max": old.limits.losses_max}
        bounds["backups"] = old.limits.backups
        self.scheduler = scheduler_of(
            old.spec, old.epoch + 1, self.now_s, stage=old.ledger.stage, **bounds
        )
        self.watch = SchedulerCheck(self.scheduler, ledger, self.watch.listed)
        self.starts.clear()
        self.batches.clear()
        self.events.clear()
        holdings = {at: self._holding(at) for at in self.nodes if at not in unresponsive}
        listed = tuple(NodeSlots(at, node.slots) for at, node in self.nodes.items())
        maps, finals = tuple(ledger.maps.values()), tuple(ledger.finals.values())
        troubles = tuple(chain.from_iterable(ledger.troubles.values()))
        written = LedgerContents(ledger.cuts, maps, finals, troubles)
        self.feed(TakenOver(listed, written, holdings))

    def _holding(self, at: Member) -> JobAdopted:
        node, ledger = self.nodes[at], self.watch.ledger
        unwritten = {
            attempt: outcome
            for attempt, outcome in node.kept.items()
            if (
                (attempt.task, attempt.first) not in ledger.maps
                if attempt.phase == "map"
                else attempt.task not in ledger.finals
            )
            and not (isinstance(outcome, MapOutput) and outcome.name not in node.outputs)
        }
        self.events += [
            AttemptEnded(attempt, attempt.epoch, at, made) for attempt, made in unwritten.items()
        ]
        wins = [win for win in ledger.maps.values() if win.node == at]
        keys = ((win.name, OutputKey(win.task, win.number, win.epoch, win.first)) for win in wins)
        lost = tuple(key for name, key in keys if name not in node.outputs)
        attempts = *node.running, *unwritten
        return JobAdopted(attempts, lost, tuple(map(node.ends.get, attempts)))

    def announce_nodes(self) -> None:
        listed = (NodeSlots(at, node.slots) for at, node in self.nodes.items())
        self.feed(NodesKnown(tuple(listed)))

    def join(self, *members: Member, slots: int = 2) -> None:
        self.nodes.update({at: FakeNode(slots) for at in members})
        self.announce_nodes()

    def crash(self, at: Member, noticed: bool = True) -> None:
        del self.nodes[at]
        if noticed:
            self.announce_nodes()

    def take(self, start: Start) -> Event:
        """Deliver a start request to its node, and return the node's response."""
        self.starts.remove(start)
        node = self.nodes.get(start.node)
        if node is None:
            return AttemptRefused(start.attempt, start.node, False, "no reply")
        node.running[start.attempt] = start.work
        node.ends[start.attempt] = getattr(start.work, "last", None)
        node.skipping[start.attempt] = start.skipping or Skipping()
        return AttemptTaken(start.attempt, start.node)

    def take_all(self) -> None:
        while self.starts:
            self.feed(self.take(self.starts[0]))

    def give_back(
        self, at: Member, attempt: AttemptId, rest_at: int, known: int
    ) -> RecordsReturned:
        """Make a map attempt release its records from ``rest_at`` on, and return the event."""
        node = self.nodes[at]
        rest = Rest(rest_at, known, 10 * (rest_at - attempt.first), 0.05, 0.0)
        node.ends[attempt], node.rests[attempt] = rest.first, rest
        return RecordsReturned(attempt, attempt.epoch, at, rest)

    def spool(self, at: Member, attempt: AttemptId, rest_at: int) -> AttemptEnded:
        """Finish an attempt at a part, which spools its records from ``rest_at`` on."""
        self.nodes[at].rests[attempt] = Rest(rest_at, RECORDS, 0, 0.05, 0.0, RECORDS)
        return self.end(at, attempt)

    def report_slow_keys(self, at: Member, attempt: AttemptId) -> RecordsReturned:
        """Return the event by which a slow attempt offers to release some of its keys."""
        return RecordsReturned(attempt, attempt.epoch, at, Rest(0, 0, 0, 0.05, 0.0))

    def dividing_reducers(self) -> list[tuple[Member, AttemptId]]:
        """Return the running reduce attempts that can still release partitions."""
        return [
            (at, attempt)
            for at, node in self.nodes.items()
            for attempt, work in node.running.items()
            if isinstance(work, ReduceWork) and work.is_divisible and not node.ends[attempt]
        ]

    def give_back_partitions(
        self, at: Member, attempt: AttemptId, number: int = 0
    ) -> RecordsReturned:
        """Make a reduce attempt release its later partitions, and return the event.

        The attempt keeps its first partition and up to ``number`` more.
        """
        work = self.nodes[at].running[attempt]
        later = range(work.first_partition + 1, work.last_partition)
        return self.give_back(at, attempt, later[number % len(later)], later.stop)

    def records_of(self, at: Member, attempt: AttemptId) -> range:
        """Return the range of records assigned to a map attempt."""
        node = self.nodes[at]
        end = node.rests[attempt].first if attempt in node.rests else node.ends.get(attempt)
        return range(attempt.first, RECORDS if end is None else min(end, RECORDS))

    def end(self, at: Member, attempt: AttemptId, outcome: Outcome | None = None) -> AttemptEnded:
        """Finish an attempt with ``outcome`` (success by default), and return the event."""
        node = self.nodes[at]
        work = node.running.pop(attempt)
        node.kept[attempt] = outcome or self._made(at, attempt, work)
        return AttemptEnded(attempt, attempt.epoch, at, node.kept[attempt])

    def _made(self, at: Member, attempt: AttemptId, work: Work) -> Outcome:
        node = self.nodes[at]
        rest = node.rests.get(attempt)
        if getattr(work, "checks_files", False) and at not in self.unlisted_readers:
            return Failed(Failure("ClusterError", "no such file"), True, cause=Cause.MISSING_FILES)
        if isinstance(work, WholeWork) and rest is not None:
            work = MapWork(work.split, work.partitions)
        if isinstance(work, MapWork):
            name = f"{attempt.task}-{attempt.epoch}.{attempt.number}-{attempt.first}"
            records = self.records_of(at, attempt)
            node.outputs[name], self.records[name] = attempt.task, records
            sizes = sizes_of(attempt.task, work.partitions, records)
            tally = tally_of(attempt, node.skipping[attempt])
            if self.mixed and not work.again and attempt.task % 3 > 0:
                self.useless.add(name)
            counts = Counts(len(records), 10 * len(records), wall_s=0.05 * len(records))
            spool = self._track_read(name, work, rest)
            if self.scheduler.ledger.stage.is_map_only:
                made = json.dumps([name, attempt.task, *records]).encode()
                kept = KeptOutput(OutputPart(len(records), made, None))
                return MapOutput(
                    name, (0,) * work.partitions, counts, tally, rest, kept, spool=spool
                )
            return MapOutput(name, sizes, counts, tally, rest, spool=spool)
        assert isinstance(work, ReduceWork | WholeWork)
        sizes = enumerate(sizes_of(0, work.partitions))
        pieces = [(0, 0, RECORDS, partition) for partition, size in sizes if size]
        last = 0
        if isinstance(work, ReduceWork):
            useless = tuple(source for source in work.sources if source.name in self.useless)
            if useless and len(useless) < len(work.sources):
                return Failed(Failure("ClusterError", "useless"), True, useless)
            pieces = []
            self.check_reads(source.name for source in work.sources)
            for source in work.sources:
                holders = [n for m, n in self.nodes.items() if m.address == source.node]
                if not holders or source.name not in holders[0].outputs:
                    failure = Failure("Unreachable", f"cannot fetch {source.name}")
                    return Failed(failure, True, (source,))
                records = self.records.get(source.name, range(RECORDS))
                split = holders[0].outputs[source.name]
                pieces += self._cut(split, records, work, source.offset, source.length_bytes)
            last = node.ends.get(attempt) or work.last_partition
            pieces = [piece for piece in pieces if piece[-1] < last]
        part = OutputPart(len(pieces), json.dumps(pieces).encode(), None)
        tally = tally_of(attempt, node.skipping[attempt])
        return ReduceOutput(part, Counts(10, 100), tally, last_partition=last)

    def _track_read(self, name: str, work: MapWork, rest: Rest | None) -> PartItems | None:
        """Record which read of a part an output comes from. Return the attempt's spool, if any."""
        if isinstance(work.split, PartItems):
            self.reads[name] = work.split.inline.decode()
        if not isinstance(work.split, SourcePart):
            return None
        self.reads[name] = name
        return rest and PartItems(name.encode(), None, RECORDS, 0, absent=rest.first)

    def check_reads(self, names: Iterable[str]) -> None:
        """Assert that these map outputs do not mix two reads of a part, whose orders can differ."""
        reads = {self.reads[name] for name in names if name in self.reads}
        assert len(reads) == len({read.partition("-")[0] for read in reads}), reads

    @staticmethod
    def _cut(
        split: int, records: range, work: ReduceWork, offset: int, length: int
    ) -> list[tuple[int, int, int, int]]:
        sizes = sizes_of(split, work.partitions, records)
        first, last = work.first_partition, work.last_partition
        assert offset == sum(sizes[:first])
        assert length == sum(sizes[first:last])
        of = split, records.start, records.stop
        return [(*of, partition) for partition in range(first, last) if sizes[partition]]

    def running(self) -> list[tuple[Member, AttemptId]]:
        return [(at, attempt) for at, node in self.nodes.items() for attempt in node.running]

    def end_one(self, phase: str, task: int, outcome: Outcome | None = None) -> None:
        """Finish a task's latest attempt, and notify the scheduler."""
        at, attempt = [
            (at, id_) for at, id_ in self.running() if (id_.phase, id_.task) == (phase, task)
        ][-1]
        self.feed(self.end(at, attempt, outcome))

    def settle(self, phase: str = "", rounds: int = 500) -> None:
        """Run without further faults until the job finishes or reaches ``phase``."""
        for _ in range(rounds):
            self.take_all()
            for at, attempt in self.running():
                if self.ending is not None or self.scheduler.phase.value == phase:
                    return
                if attempt in self.nodes[at].running:
                    self.feed(self.end(at, attempt))
            while self.events:
                self.feed(self.events.pop(0))
            if self.ending is not None or self.scheduler.phase.value == phase:
                return
            self.tick()
        raise AssertionError("the job does not end")

    def check_counters(self) -> None:
        """Assert that the counters include exactly one attempt per task: the winning one."""
        ledger = self.scheduler.ledger
        counters = dict(ledger.tally.shown().counters)
        tasks = [*ledger.map_tasks(), *ledger.finals[ledger.replaced :]]
        for phase in ("map", "reduce"):
            assert counters.pop(phase, 0) == sum(task.phase == phase for task in tasks)
        assert counters == {name_of(task.winner): 1 for task in tasks if task.winner}

    def check_result(self) -> None:
        """Assert that the result contains every map output segment exactly once, in input order."""
        assert self.ending.failure is None, self.ending
        self.check_counters()
        partitions = self.scheduler.ledger.partitions
        stored = [[tuple(piece) for piece in json.loads(part.inline)] for part in self.ending.parts]
        for pieces in stored:
            assert pieces == sorted(pieces), "sources are not in the order of the input"
        lowest = [min(piece[-1] for piece in pieces) for pieces in stored if pieces]
        assert lowest == sorted(lowest), "parts are not in the order of the partitions"
        mapped: dict[tuple[int, int], list[int]] = {}
        for split, first, last, partition in sorted(piece for pieces in stored for piece in pieces):
            mapped.setdefault((split, partition), []).extend(range(first, last))
        splits = len(self.scheduler.spec.splits)
        assert mapped == {
            (split, partition): [*range(RECORDS)]
            for split in range(splits)
            for partition, size in enumerate(sizes_of(split, partitions))
            if size
        }


def name_of(attempt: AttemptId) -> str:
    return f"{attempt.phase} {attempt.task}.{attempt.number} {attempt.first}"


def tally_of(attempt: AttemptId, skipping: Skipping) -> Tally:
    """Return the tally that a worker would report after skipping the known bad records."""
    counters = (attempt.phase, 1), (name_of(attempt), 1)
    bad = tuple(known.bad for known in skipping.known)
    records = sum(known.phase == "map" for known in skipping.known)
    return Tally(counters, records, len(bad) - records, bad)


def died(text: str = "the worker process died") -> Failed:
    return Failed(Failure("WorkerDiedError", text), retry=True)


def raised(text: str = "map raised ValueError") -> Failed:
    return Failed(Failure("MapError", text, b"exception"), retry=False)


def failed_at(
    phase: str, position: int, cause: str = "ValueError", sure: bool = False, kind: str = "MapError"
) -> Failed:
    """Return the outcome of an attempt that raised or crashed at the record at ``position``."""
    bad = BadRecord(f"record {position}", repr(position), cause or "it may pass")
    suspect = Suspect(phase, position, bad, cause, sure)
    return Failed(Failure(kind, f"at record {position}: {cause}"), retry=True, suspect=suspect)
