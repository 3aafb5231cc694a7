"""A failure that a worker might have caused is retried once on each of the engine's sites."""

import math
from itertools import cycle

import msgspec
import pytest
from manual_engine import Clock, ManualEngine, ManualThreads, make_order

from map_reduce.engines import EngineCall, Returned, host, worker_retries
from map_reduce.engines.worker_retries import SURVEY_VALID_S, SiteRegistry, SiteSearch
from map_reduce.errors import ClusterError
from map_reduce.messages import Counts, Failed, Failure, MapOutput, MapWork
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.tally import BadRecord, Suspect

SUCCESS = MapOutput("", (1,), Counts())


def local(message="failed", **fields):
    return Failed(Failure("OSError", message), retry=True, is_local=True, **fields)


class Sites(ManualEngine):
    """An engine with one slot per site. Attempts go to the sites in the order of ``route``."""

    is_eager = True

    def __init__(self, outcomes, route=None):
        super().__init__()
        self.outcomes, self.ran = outcomes, []
        self.slots = len(outcomes)
        self.polled, self.route = cycle(outcomes), cycle(route or outcomes)

    def run(self, call):
        if call.function is host.identify:
            return Returned(f"{next(self.polled)} 1 1".encode(), None)
        hosted = msgspec.msgpack.decode(call.argument, type=host.HostedAttempt)
        assert hosted.order.work.patience_s == math.inf
        if (site := next(self.route)) in hosted.tried:
            return Returned(b"", None)
        self.ran.append(site)
        reply = host.HostedOutcome(self.outcomes[site], (), None, site)
        return Returned(msgspec.msgpack.encode(reply), f"output of {site}")

    def waves(self):
        return [len(batch) for batch in self.batches if batch[0] == "attempt"]


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    monkeypatch.setattr(worker_retries, "time", clock := Clock())
    return clock


@pytest.fixture
def search(monkeypatch):
    monkeypatch.setattr(worker_retries, "threading", threads := ManualThreads())

    def search(engine, before=lambda future: None):
        """Retry an attempt that has failed on site "a", and return the search's future."""
        order = make_order(MapWork(InlineItems(b"", 1, 0, False), 1))
        call = EngineCall(host.attempt, msgspec.msgpack.encode(host.HostedAttempt(order, 0)))
        first = host.HostedOutcome(engine.outcomes["a"], (), None, "a")
        future = SiteSearch(engine, SiteRegistry(engine), call, first).future
        before(future)
        threads.started.pop()()
        return future

    return search


def outcome_of(future):
    return msgspec.msgpack.decode(future.result(0).told, type=host.HostedOutcome).outcome


def test_sites_are_polled_again_after_expiry_or_a_worker_change(clock):
    engine = Sites(dict.fromkeys("ab"))
    sites = SiteRegistry(engine)
    assert sites.current() == {"a", "b"}
    engine.polled = cycle("bc")
    clock.sleep(SURVEY_VALID_S)
    sites.record_response("d")
    assert sites.current() == {"a", "b", "d"}
    clock.sleep(1)
    assert sites.current() == {"b", "c", "d"}
    engine.polled = cycle("ce")
    clock.sleep(1)
    sites.record_worker_change()
    assert sites.current() == sites.current() == {"c", "e"}
    assert len(engine.batches) == 3


def test_poll_repeats_until_all_slots_respond_up_to_a_limit():
    for slots, order, waves in [
        (2, "aaab", 2),
        (2, "a", worker_retries.SURVEY_WAVES_MAX),
        (0, "a", 1),
    ]:
        engine = Sites({})
        engine.slots, engine.polled = slots, cycle(order)
        assert SiteRegistry(engine).current() == set(order)
        assert engine.batches == [["identify"] * max(1, slots)] * waves


def test_search_ends_with_success_or_a_failure_that_is_not_local(search):
    for outcome in (SUCCESS, Failed(Failure("ValueError", "bug"), retry=False)):
        engine = Sites({"a": local(), "b": local(), "c": outcome, "d": local()}, "bcd")
        future = search(engine)
        assert (outcome_of(future), future.result().kept) == (outcome, "output of c")
        assert engine.ran == ["b", "c"]


def test_waves_double_up_to_the_slots_and_shrink_after_a_response(search):
    engine = Sites({site: local(site) for site in "abc"}, "a" + "aa" + "aaa" + "aab" + "b" + "ac")
    assert outcome_of(search(engine)) == local("a")
    assert (engine.waves(), engine.ran) == ([1, 2, 3, 3, 1, 2], ["b", "c"])


def test_search_fails_if_a_site_never_gets_the_call(search):
    engine = Sites({"a": local("no disk"), "b": SUCCESS}, "a")
    with pytest.raises(ClusterError, match=r"never got the task.*no disk"):
        search(engine).result(0)
    assert len(engine.waves()) == worker_retries.WAVES_MAX


def test_cancelled_search_submits_nothing(search):
    engine = Sites({"a": local(), "b": SUCCESS})
    assert search(engine, lambda future: future.cancel()).cancelled()
    assert engine.waves() == []


def test_only_records_that_failed_on_every_site_remain_unconfirmed(search):
    records = {"a": (1, 2, 3), "b": (2, 3, 4), "c": (), "d": (1, 3, 4)}
    engine = Sites({site: local(site, doubtful=own) for site, own in records.items()})
    assert outcome_of(search(engine)) == local("a", doubtful=(3,))


def test_furthest_confirmed_crash_is_reported(search):
    bad = BadRecord("here", "record", "crash")
    crashes = {"a": (1, True), "b": (5, True), "c": (9, False), "d": (3, True)}
    outcomes = {
        site: local(site, suspect=Suspect("map", position, bad, sure=sure))
        for site, (position, sure) in crashes.items()
    }
    assert outcome_of(search(Sites(outcomes))) == outcomes["b"]
