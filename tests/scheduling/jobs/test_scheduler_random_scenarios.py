"""Stateful property tests of the scheduler under random faults.

Nodes join, leave, reject orders, hang and lose outputs. Attempts fail, and events are delayed,
duplicated and reordered. The invariants must hold after every event. Once the faults stop, the job
must finish, and a successful job must have a complete result.
"""

import json
import math

import msgspec
import pytest
from hypothesis import HealthCheck, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from scheduling_fakes import (
    RECORDS,
    FakeCluster,
    died,
    failed_at,
    items,
    job,
    lines,
    member,
    raised,
    scheduler_of,
    source_part,
)

from map_reduce.messages import (
    AttemptEnded,
    AttemptId,
    AttemptsRunning,
    Checked,
    Counts,
    MapOutput,
    RecordsReturned,
    ReduceWork,
    Rest,
    Running,
    TaskRules,
    WholeWork,
)
from map_reduce.messages.splits import SourcePart
from map_reduce.scheduling.jobs.events import AttemptRefused, AttemptTaken, Cancel
from map_reduce.scheduling.jobs.tasks import StageTasks

pytestmark = pytest.mark.long

PORTS = 4
pick = st.integers(0, 1000)


class AnyStory(RuleBasedStateMachine):
    @initialize(
        splits=st.integers(0, 7),
        files=st.booleans(),
        readers=st.sets(st.integers(0, PORTS - 1), min_size=1),
        ports=st.sets(st.integers(0, PORTS - 1), min_size=1),
        slots=st.integers(1, 3),
        begin_in=st.sampled_from(["map", "reduce"]),
        skips_max=st.sampled_from([None, -1, 0, 2, 100]),
        sums=st.booleans(),
    )
    def begin(self, splits, files, readers, ports, slots, begin_in, skips_max, sums):
        kind = lines if files else items
        where = tuple(member(port).address for port in sorted(readers)) if files else ()
        mixed = (kind(i) if i % 3 else items(i) for i in range(splits))
        rules = TaskRules() if skips_max is None else TaskRules(True, skips_max, 0.5)
        spec = msgspec.structs.replace(job(*mixed, readers=where), rules=rules)
        self.cluster = FakeCluster(scheduler_of(spec))
        self.cluster.mixed = sums
        self.cluster.unlisted_readers.add(member(0))
        self.lives = 1
        self.events = []
        self.cluster.join(*(member(port) for port in sorted(ports)), slots=slots)
        if splits > 1 and (ports & readers or not files):
            self.cluster.settle(begin_in)

    def one(self, things, number):
        return list(things)[number % len(things)]

    @rule(number=pick, unresponsive=st.booleans())
    def the_master_dies(self, number, unresponsive):
        nodes = self.cluster.nodes
        self.cluster.take_over([self.one(nodes, number)] if unresponsive and nodes else [])

    @rule(at_once=st.booleans())
    def the_ledger_gets_slow_or_quick(self, at_once):
        self.cluster.writes_at_once = at_once
        if at_once and self.cluster.batches:
            self.cluster.write()

    @precondition(lambda self: self.cluster.batches)
    @rule()
    def a_batch_is_written(self):
        self.cluster.write()

    def send(self, event):
        self.cluster.events.append(event)

    @precondition(lambda self: self.cluster.events)
    @rule(number=pick, repeat=st.booleans())
    def an_event_arrives(self, number, repeat):
        arriving = self.one(self.cluster.events, number)
        if not repeat:
            self.cluster.events.remove(arriving)
        self.events.append(arriving)
        self.cluster.feed(arriving)

    @precondition(lambda self: self.events)
    @rule(number=pick)
    def an_old_event_arrives_again(self, number):
        self.cluster.feed(self.one(self.events, number))

    @precondition(lambda self: self.cluster.events)
    @rule(number=pick)
    def an_event_is_lost(self, number):
        self.cluster.events.remove(self.one(self.cluster.events, number))

    @precondition(lambda self: self.cluster.starts)
    @rule(number=pick, quickly=st.booleans())
    def a_start_is_taken(self, number, quickly):
        answer = self.cluster.take(self.one(self.cluster.starts, number))
        self.cluster.feed(answer) if quickly else self.send(answer)

    @precondition(lambda self: self.cluster.starts)
    @rule(number=pick, busy=st.booleans(), begun=st.booleans())
    def a_start_is_refused(self, number, busy, begun):
        start = self.one(self.cluster.starts, number)
        # The node started the attempt, but its reply was lost.
        if begun and not busy:
            self.cluster.take(start)
        else:
            self.cluster.starts.remove(start)
        self.send(AttemptRefused(start.attempt, start.node, busy, "for a test"))

    @precondition(lambda self: self.cluster.running())
    @rule(number=pick)
    def an_attempt_succeeds(self, number):
        self.send(self.cluster.end(*self.one(self.cluster.running(), number)))

    @rule(count=st.integers(1, 4))
    def all_goes_well_for_a_while(self, count):
        for _ in range(count):
            self.cluster.take_all()
            for at, attempt in self.cluster.running()[:1]:
                self.cluster.feed(self.cluster.end(at, attempt))

    def patient(self):
        """Return the running map attempts that can release records for work stealing."""
        return [
            (at, attempt)
            for at, attempt in self.cluster.running()
            if attempt.phase == "map"
            and math.isfinite(self.cluster.nodes[at].running[attempt].patience_s)
            and len(self.cluster.records_of(at, attempt)) > 1
        ]

    @precondition(lambda self: self.patient())
    @rule(number=pick, kept=pick, known=pick)
    def an_attempt_gives_records_back(self, number, kept, known):
        at, attempt = self.one(self.patient(), number)
        records = self.cluster.records_of(at, attempt)
        rest = self.one(records[1:], kept)
        known = self.one(range(rest, records.stop + 1), known)
        if isinstance(self.cluster.nodes[at].running[attempt].split, SourcePart):
            self.send(self.cluster.spool(at, attempt, rest))
        else:
            self.send(self.cluster.give_back(at, attempt, rest, known))

    def reducing(self):
        """Return the running reduce attempts, including those of single-task jobs."""
        return [
            (at, attempt)
            for at, attempt in self.cluster.running()
            if isinstance(self.cluster.nodes[at].running[attempt], ReduceWork | WholeWork)
        ]

    @precondition(lambda self: self.reducing())
    @rule(number=pick)
    def an_attempt_finds_keys_slow(self, number):
        self.send(self.cluster.report_slow_keys(*self.one(self.reducing(), number)))

    @precondition(lambda self: self.cluster.running())
    @rule(number=pick, really=st.integers(0, 2))
    def an_attempt_dies(self, number, really):
        if really == 0:
            self.send(self.cluster.end(*self.one(self.cluster.running(), number), died()))

    @precondition(lambda self: self.cluster.running())
    @rule(
        number=pick,
        position=st.integers(-1, 2),
        cause=st.sampled_from(["", "ValueError"]),
        sure=st.booleans(),
    )
    def an_attempt_fails_at_a_record(self, number, position, cause, sure):
        failed = failed_at("map", position, cause, sure)
        self.send(self.cluster.end(*self.one(self.cluster.running(), number), failed))

    @precondition(lambda self: self.cluster.running())
    @rule(number=pick, sizes=st.lists(st.integers(-1, 3), max_size=3), really=st.integers(0, 5))
    def an_attempt_reports_nonsense(self, number, sizes, really):
        if really == 0:
            at, attempt = self.one(self.cluster.running(), number)
            outcome = Checked() if not sizes else MapOutput("x", tuple(sizes), Counts())
            self.send(self.cluster.end(at, attempt, outcome))

    @precondition(lambda self: self.cluster.running())
    @rule(number=pick, really=st.integers(0, 9))
    def an_attempt_fails_for_good(self, number, really):
        if really == 0:
            self.send(self.cluster.end(*self.one(self.cluster.running(), number), raised()))

    @rule(
        job_id=st.sampled_from(["job", "other"]),
        phase=st.sampled_from(["check", "map", "reduce"]),
        task=st.integers(-1, 9),
        number=st.integers(0, 9),
        first=st.integers(-1, RECORDS),
    )
    def a_stranger_reports(self, job_id, phase, task, number, first):
        attempt = AttemptId(job_id, phase, task, number, first=first)
        stranger = member(99)
        self.cluster.feed(AttemptTaken(attempt, stranger))
        self.cluster.feed(AttemptRefused(attempt, stranger, False))
        self.cluster.feed(AttemptEnded(attempt, attempt.epoch, stranger, raised()))
        self.cluster.feed(AttemptsRunning("job", stranger, (Running(attempt, 1, 1),)))
        self.cluster.feed(
            RecordsReturned(
                attempt, attempt.epoch, stranger, Rest(first + 1, first + 1, 0, 1.0, 0.0)
            )
        )

    @precondition(lambda self: self.cluster.nodes)
    @rule(number=pick, noticed=st.booleans())
    def a_node_crashes(self, number, noticed):
        self.cluster.crash(self.one(self.cluster.nodes, number), noticed)

    @rule(port=st.integers(0, PORTS - 1), slots=st.integers(0, 3))
    def a_node_starts_anew(self, port, slots):
        for at in [at for at in self.cluster.nodes if at.address.port == port]:
            del self.cluster.nodes[at]
        self.lives += 1
        self.cluster.join(member(port, self.lives), slots=slots)

    @precondition(lambda self: self.cluster.nodes)
    @rule(number=pick)
    def a_node_loses_its_outputs(self, number):
        self.one(self.cluster.nodes.values(), number).outputs.clear()

    @rule()
    def the_membership_is_told(self):
        self.cluster.announce_nodes()

    @precondition(lambda self: self.cluster.nodes)
    @rule(number=pick)
    def a_heartbeat(self, number):
        self.send(self.cluster.heartbeat_of(self.one(self.cluster.nodes, number)))

    @rule(seconds=st.floats(0, 6), heartbeats=st.booleans())
    def time_passes(self, seconds, heartbeats):
        self.cluster.tick(seconds, heartbeats)

    @rule(really=st.integers(0, 30))
    def the_user_cancels(self, really):
        if really == 30:
            self.cluster.feed(Cancel("enough"))

    def teardown(self):
        if not hasattr(self, "cluster"):
            return
        self.the_ledger_gets_slow_or_quick(True)
        self.cluster.announce_nodes()
        if self.cluster.ending is None:
            self.cluster.settle()
        event(f"ended {self.cluster.scheduler.phase.value}")
        event(f"{self.cluster.backups} backups")
        if self.cluster.ending.failure is None:
            self.check_result()
        for old in self.events:
            # The invariant checker fails if a finished job reacts to a replayed event.
            self.cluster.feed(old)

    def check_result(self):
        if self.cluster.scheduler.spec.splits:
            self.cluster.check_result()


class AnyStoryOfASmallStart(AnyStory):
    """Random scenarios in which the reduce phase starts with few tasks."""

    @initialize(splits=st.integers(1, 2), slots=st.integers(4, 8))
    def begin(self, splits, slots):
        spec = job(*map(items, range(splits)))
        stage = StageTasks(1, begins_small=True)
        self.cluster = FakeCluster(scheduler_of(spec, stage=stage, backups=False))
        self.lives = 1
        self.events = []
        self.cluster.join(member(0), member(1), slots=slots)
        self.cluster.settle("reduce")
        self.cluster.take_all()
        self.an_attempt_gives_partitions_back(0, 0)

    @precondition(lambda self: self.cluster.dividing_reducers())
    @rule(number=pick, kept=pick)
    def an_attempt_gives_partitions_back(self, number, kept):
        at, attempt = self.one(self.cluster.dividing_reducers(), number)
        self.send(self.cluster.give_back_partitions(at, attempt, kept))


class AnyStoryOfASource(AnyStory):
    """Random scenarios for a job whose first part has just spooled its records."""

    @initialize(parts=st.integers(1, 3), slots=st.integers(1, 3), kept=pick, finished=pick)
    def begin(self, parts, slots, kept, finished):
        self.cluster = FakeCluster(scheduler_of(job(*map(source_part, range(parts)))))
        self.lives = 1
        self.events = []
        self.cluster.join(member(0), member(1), slots=slots)
        self.cluster.take_all()
        self.an_attempt_gives_records_back(0, kept, 0)
        if finished % 3:
            self.an_event_arrives(0, repeat=False)
            self.all_goes_well_for_a_while(finished % 12)


class AnyStoryOfAStream(AnyStory):
    """Random scenarios for a job with a single streaming stage."""

    @initialize(splits=st.integers(1, 7), slots=st.integers(1, 3))
    def begin(self, splits, slots):
        self.splits = tuple(map(items, range(splits)))
        stage = StageTasks(1, is_map_only=True, streams=True)
        self.cluster = FakeCluster(scheduler_of(job(*self.splits), stage=stage))
        self.lives = 1
        self.events = []
        self.cluster.join(member(0), member(1), slots=slots)

    @precondition(lambda self: self.cluster.running())
    @rule(number=pick, record=st.integers(0, RECORDS - 1))
    def a_record_is_bad(self, number, record):
        failed = msgspec.structs.replace(failed_at("map", record), retry=False, record=record)
        self.send(self.cluster.end(*self.one(self.cluster.running(), number), failed))

    def check_result(self):
        listed = sorted(self.cluster.watch.listed.parts.items())
        made = [json.loads(part.inline) for _, part in listed]
        assert [(split, record) for _, split, *records in made for record in records] == [
            (split, record) for split in range(len(self.splits)) for record in range(RECORDS)
        ]


TestAnyStory = AnyStory.TestCase
TestAnyStory.settings = settings(
    max_examples=150,
    stateful_step_count=60,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
TestAnyStoryOfASource = AnyStoryOfASource.TestCase
TestAnyStoryOfASource.settings = settings(TestAnyStory.settings, max_examples=80)
TestAnyStoryOfAStream = AnyStoryOfAStream.TestCase
TestAnyStoryOfAStream.settings = settings(TestAnyStory.settings, max_examples=60)
TestAnyStoryOfASmallStart = AnyStoryOfASmallStart.TestCase
TestAnyStoryOfASmallStart.settings = settings(TestAnyStory.settings, max_examples=40)
