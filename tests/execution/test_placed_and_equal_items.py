"""Per-item random seeds, sampling, deduplicated calls, and the handling of call results.

The format of seed paths must not change, because users' seeded results depend on it.
"""

import pickle
from hashlib import blake2b
from unittest.mock import Mock

import pytest

from map_reduce.calls import CallPolicy
from map_reduce.counters import counter, counting
from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.pipeline import equal_items, placed_items
from map_reduce.execution.pipeline.placed_items import adapt_to_seed_paths
from map_reduce.execution.pipeline.result_rules import apply_rule, make_picker
from map_reduce.execution.pipeline.sampling import make_sampler
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.seeding.seeders import HarmlessSeeder
from map_reduce.plan import plan
from map_reduce.plan.places import InputPlaces, digest_string, seed_path_of_key


def locate():
    return "data/f", "line", 7


def seeded_paths(seeder):
    return [call.args[1] for call in seeder.prepare.call_args_list]


def test_seed_paths_have_their_stored_format():
    item = "key", 1
    tags = {
        plan.PlaceRecords(InputPlaces("data/")): "7 0 f",
        plan.PlaceRecords(InputPlaces(by_key=True)): seed_path_of_key("key"),
        plan.NumberBatches(4): 1,
        plan.NumberBatches(7): 1,
    }
    for operation, tag in tags.items():
        assert placed_items.make_seed_path_tagger(operation, locate)(item) == (tag, item)
    assert placed_items.make_batch((26, [(26, "a"), (26, "b")])) == ("\x0021a", ["a", "b"])
    assert placed_items.MarkPlace(2)(Placed("p", 1)) == ("p\0+2", 1)
    assert placed_items.place_pair((None, Placed("p", 1), "blanks")) == (
        digest_string("('', 'p')").hex(),
        (None, 1, "blanks"),
    )


def test_operations_are_seeded_unless_their_call_is_managed():
    cases = [
        (plan.MapPlaced, "map", ("p", ["a", "b"])),
        (plan.FilterPlaced, "filter", ["a", "b"]),
        (plan.FlatMapPlaced, "flat_map", [("p\x0011", "a"), ("p\x0012", "b")]),
    ]
    for kind, method, expected in cases:
        seeder = Mock()
        for operation in (
            kind(list, seeder),
            plan.CallPlaced(list, CallPolicy(), method, seeder=seeder),
        ):
            assert adapt_to_seed_paths(operation, list)(Placed("p", "ab")) == expected
            seeder.prepare.assert_called_once_with(list, "p")


def test_long_generator_is_reseeded_after_each_chunk(monkeypatch):
    monkeypatch.setattr(placed_items, "RESULTS_PER_SEED", 2)
    seeder = Mock()
    results = adapt_to_seed_paths(plan.FlatMapPlaced(iter, seeder), iter)(Placed("p", "abcde"))
    assert seeded_paths(seeder) == ["p"]
    assert [one.item for one in results] == [*"abcde"]
    assert seeded_paths(seeder) == ["p", "p\0after 2", "p\0after 4"]


def test_key_is_seeded_only_if_user_code_can_run(monkeypatch):
    monkeypatch.setattr(HarmlessSeeder, "prepare", Mock())
    seeder = HarmlessSeeder(1, 1)
    assert placed_items.PlacedKey(0, seeder)(Placed("column", [5, Mock()])) == 5
    assert placed_items.PlacedKey(len, seeder)(Placed("flat", "ab")) == 2
    assert placed_items.PlacedKey(len, seeder)(Placed("object", [Mock()])) == 1
    assert placed_items.PlacedKey((0,), None, True)(Placed("join", [None])) is None
    assert seeded_paths(seeder) == ["object"]


def test_failed_batch_is_retried_item_by_item_without_its_counters():
    def invert(batch):
        counter("items").add(len(batch))
        while batch:
            yield 6 // batch.pop(0)

    attempt, retry = (
        adapt_to_seed_paths(plan.TryBatches(invert, None, flag), invert) for flag in (False, True)
    )
    with counting() as counts:
        assert [*map(retry, attempt(Placed("p", [1, 2])))] == [[("p\x0011", 6)], [("p\x0012", 3)]]
        good, bad = attempt(Placed("p", [3, 0]))
        assert counts == {"items": 2}
        assert [*retry(good)] == [("p\x0010\x0011", 2)]
        with pytest.raises(ZeroDivisionError):
            list(retry(bad))
    with pytest.raises(MemoryError):
        adapt_to_seed_paths(plan.TryBatches(list, None, False), Mock(side_effect=MemoryError))(
            Placed("p", [1])
        )


def test_sample_depends_on_seed_depth_and_seed_path():
    paths = [f"{line} {ordinal} f" for line in range(20) for ordinal in range(3)]
    expected = [blake2b(f"5 2 {path}".encode(), digest_size=8).digest()[0] < 64 for path in paths]
    is_chosen = make_sampler(plan.SampleItems(0.25, 5, 2))
    assert [is_chosen(Placed(path, 0)) for path in paths] == expected


def test_equal_columns_share_a_question():
    digest = equal_items.make_dedupe_function(plan.DigestItems("a"), lambda: "origin")
    item = Placed("p", {"a": 1})
    key, occurrence = equal_items.make_dedupe_function(plan.NumberOccurrences(), locate)(
        digest(item)
    )
    assert (
        key
        == equal_items.digest_item(Placed("q", 1))
        == digest({"a": 1, "b": 2})[0]
        != digest({"a": 1.0})[0]
    )
    assert occurrence == (7, key, "origin", item)
    assert equal_items.make_question(occurrence) == ("origin", (key, {"a": 1}))


def test_batch_answers_omit_failed_items():
    batch = equal_items.join_questions(
        [Placed("a", 1), Placed("b", FailedItem(None)), Placed("c", None)]
    )
    answered = batch._replace(item=equal_items.pickle_call_result("map_batches", list, batch.item))
    assert [(key, pickle.loads(data)) for key, data in equal_items.split_answers(answered)] == [
        ("a", 1),
        ("c", None),
    ]


def test_shared_answer_becomes_each_items_result():
    occurrences = [
        equal_items.Occurrence(3, "d", "f", "x"),
        equal_items.Occurrence(5, "d", "g", Placed("p", "y")),
    ]
    cases = [
        ("map", 0, [[0], [("p", 0)]]),
        ("filter", memoryview(b"1"), [["x"], [("p", "y")]]),
        ("filter", 0, [[], []]),
        ("flat_map", (n for n in [4]), [[4], [("p\x0011", 4)]]),
    ]
    for method, result, expected in cases:
        answer = equal_items.pickle_call_result(method, lambda item: item, result)
        handed = [*equal_items.hand_out(("d", [answer, *occurrences]), has_default=True)]
        assert [one[:2] for one in handed] == [(3, "f"), (5, "g")]
        assert [
            equal_items.TakeAnswer(method)(equal_items.drop_position(one)[1]) for one in handed
        ] == expected


def test_failed_shared_call_gives_defaults_or_errors():
    group = "d", [equal_items.Occurrence(n, "d", "f", {"n": n}) for n in range(2)]
    take = equal_items.TakeAnswer("map")
    rule = plan.ResultRule(list, "new")
    first, second = equal_items.hand_out(group, has_default=True)
    assert [*equal_items.hand_out(group)] == [second]
    assert take(first[2], rule) + take(second[2], rule, True) == [
        {"n": n, "new": []} for n in range(2)
    ]
    assert take(equal_items.attach_call_result({"new": 1}, pickle.dumps(2)), rule) == [{"new": 2}]
    with pytest.raises(equal_items.EqualItemError):
        take(second[2], rule)


def test_result_rule_applies_to_items_and_batches():
    rule = plan.ResultRule(lambda: "default", "b", "a")
    row, done, failed = {"a": 5}, {"a": 5, "b": 1}, {"a": 5, "b": "default"}
    single = plan.CallItems(len, CallPolicy(), "map", rule=rule)
    assert [apply_rule(single, len, flag)(row) for flag in (False, True)] == [done, failed]
    batched = plan.CallItems(len, CallPolicy(per_item=True), "flat_map", rule=rule)
    results = Mock(return_value=[FailedItem(None), 1])
    assert apply_rule(batched, results, False)([row, row]) == [failed, done]
    assert apply_rule(batched, None, True)([row, row]) == [failed, failed]
    assert apply_rule(plan.CallItems(len, batched.policy, "flat_map"), results, False)(
        [row, row]
    ) == [1]
    assert (make_picker(single)(row), make_picker(batched)([row])) == (5, [5])
