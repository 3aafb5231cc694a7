"""Which records the search of a failed group maps again, and the order of its output.

The group has the records 10 to 19. Its mappers are fakes, whose results name their calls.
"""

import math
from collections import Counter
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from map_reduce.execution.failures import ItemsAlreadyEmitted
from map_reduce.execution.operations.batch_history import BatchHistory
from map_reduce.execution.skipping import group_search
from map_reduce.execution.skipping.checkpoints import Checkpoint, Checkpoints
from map_reduce.execution.skipping.good_records import SkipContext
from map_reduce.execution.skipping.group_search import FailedGroup, GroupSearch


def checkpoint(record, items, items_in, results, reports=0):
    head, batches = Counter(head=record), Counter({"batched": results} if results else {})
    return Checkpoint(
        record, items, items_in, results, reports, head, batches, [items_in], Counter(step=items_in)
    )


START = checkpoint(10, 0, 0, 0)
EARLIER = checkpoint(11, 1, 1, 1, reports=1)
OWN_BATCH = checkpoint(13, 2, 2, 2, reports=1)
SHARED_BATCH = checkpoint(13, 1, 3, 2, reports=2)


class Search:
    """Runs a search, and records its results and reports in ``output``."""

    def __init__(self, bad=(), released_from=math.inf, skipper=None, written=None):
        self.output = []
        self.counters = []
        self.single_item_modes = set()
        self.failed_records = set()
        self.held = ["item"]
        self.count = SimpleNamespace(items_out=99)
        self.gate = SimpleNamespace(wants_single_items=False)
        self.history = BatchHistory()
        self.bad_records = SimpleNamespace(
            released_from=released_from,
            is_looking_back=False,
            remapping_earlier_records=nullcontext,
            restore_counters=self.counters.append,
        )
        self._bad = bad
        batcher = SimpleNamespace(get_held=lambda: self.held)
        steps = SimpleNamespace(batchers=[batcher], counts=[self.count], written=written)
        unbatched = SimpleNamespace(gate=self.gate, skipper=skipper)
        context = SkipContext(self.bad_records, None, lambda: unbatched, None, True, None, None)
        self._search = GroupSearch(
            steps,
            context._replace(failed_records=self.failed_records),
            self.history,
            new_unit_mapper=lambda steps, context: self._make_mapper("units", context),
            new_unbatched_mapper=lambda steps, context: self._make_mapper("singly", context),
        )

    def _make_report(self, text):
        return lambda: self.output.append(text)

    def _make_mapper(self, name, context):
        assert not context.is_narrow

        def remap(records, suffix=""):
            self.single_item_modes.add(self.gate.wants_single_items)
            for number in records:
                self.count.items_out += 1
                if number in self._bad:
                    context.failed_records.add(number)
                    context.deliver(self._make_report(f"bad {number}"))
                    yield [f"default {number}"]
            if {*records} - {*self._bad}:
                yield [f"{name} {records.start}:{records.stop}{suffix}"]

        def resume(records, finished):
            if records.start not in self._bad:
                yield finished.results
            yield from remap(records, f" after {finished.length}")

        return SimpleNamespace(remap=remap, resume=resume)

    def run(self, *added, unit_stops=(), reports=2):
        checkpoints = Checkpoints(START)
        for one in added:
            checkpoints.add(one)
        waiting = [self._make_report(f"report {number}") for number in range(reports)]
        group = FailedGroup(
            range(10, 20), unit_stops, bool(unit_stops), checkpoints, [*"abc"], waiting, None
        )
        for results in self._search.run(group):
            self.output += results
        assert not self.held
        assert not self.gate.wants_single_items
        return ", ".join(self.output)


@pytest.fixture(autouse=True)
def repeated(monkeypatch):
    """The steps for which the search has warned of repeated batches."""
    labels = []
    monkeypatch.setattr(group_search, "warn_of_repeats", labels.extend)
    return labels


def test_search_resumes_at_the_last_checkpoint_and_keeps_unit_boundaries():
    resumed = "report 0, a, b, units 13:14 after 2"
    for added, unit_stops, expected in [
        ((), (), "singly 10:20"),
        ((), (12, 16), "units 10:12, units 12:20"),
        ((OWN_BATCH,), (12, 16, 18), f"{resumed}, units 14:16, units 16:20"),
        ((OWN_BATCH,), (14, 16), f"{resumed}, units 14:20"),
        ((OWN_BATCH,), (12,), f"{resumed}, units 14:20"),
    ]:
        search = Search()
        assert search.run(*added, unit_stops=unit_stops) == expected
        assert search.count.items_out == (2 + 7 if added else 10)
        assert search.counters == [{"head": 13 if added else 10}]


def test_released_records_are_not_mapped_and_lose_their_results():
    assert Search(released_from=13).run(OWN_BATCH) == "singly 10:13"
    assert Search(released_from=14).run(OWN_BATCH) == "report 0, a, b, singly 13:14 after 2"


def test_good_record_keeps_the_results_of_a_shared_batch_exactly_once():
    for skipper in None, object():
        assert Search(bad=[15], skipper=skipper).run(EARLIER, SHARED_BATCH) == (
            "a, b, singly 13:14 after 1, report 0, report 1, bad 15, default 15, singly 14:20"
        )


def test_bad_record_of_a_shared_batch_is_reported_after_the_remapped_earlier_records(repeated):
    later = "bad 13, default 13, singly 14:20"
    assert Search(bad=[13]).run(SHARED_BATCH) == f"units 10:13, {later}"
    search = Search(bad=[13])
    assert search.run(EARLIER, SHARED_BATCH) == f"a, report 0, units 11:13 after 1, {later}"
    assert search.counters == [{"head": 13, "batched": 1}, {"head": 11, "batched": 1}]
    assert search.count.items_out == SHARED_BATCH.items_in + 7
    assert repeated == ["step", "step"]


def test_search_fails_if_a_record_with_emitted_results_turns_out_to_be_bad():
    with pytest.raises(ItemsAlreadyEmitted):
        Search(bad=[11, 13]).run(EARLIER, SHARED_BATCH)
    assert "bad 12" in Search(bad=[12, 13]).run(EARLIER, SHARED_BATCH)


def test_read_ahead_is_limited_only_in_a_single_unit_without_a_failure_before_the_batches():
    for unit_stops, reports, expected in ((), 1, True), ((), 2, False), ((16,), 1, False):
        search = Search()
        search.run(OWN_BATCH, unit_stops=unit_stops, reports=reports)
        assert search.single_item_modes == {expected}


def test_search_state_is_reset_unless_an_outer_search_is_running(repeated):
    for is_nested in False, True:
        calls = []
        written = SimpleNamespace(
            can_omit=lambda label: label == "write",
            roll_back=lambda calls=calls: calls.append("roll back"),
            end_search=lambda calls=calls: calls.append("end"),
        )
        search = Search(bad=[15], written=written)
        search.bad_records.is_looking_back = is_nested
        for label in "step", "step", "write", "other":
            search.history.call(label, len, [])
        search.run(OWN_BATCH)
        assert calls == (["roll back"] if is_nested else ["roll back", "end"])
        assert search.failed_records == ({15} if is_nested else set())
    assert repeated == ["other", "other"]
