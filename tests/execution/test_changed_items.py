"""Which changes of a yielded item cause a warning, without running a pipeline."""

import warnings
import xml.etree.ElementTree as ET
from collections import deque
from dataclasses import dataclass
from itertools import groupby

from map_reduce.execution.operations.changed_items import (
    ITEMS_PER_SAMPLE,
    LEVELS_MAX,
    GeneratorHook,
    HeldItemWatch,
    read_and_watch,
    watch_completion,
    watch_generator,
)


@dataclass
class Plain:
    value: object = 0


@dataclass(slots=True)
class Slotted:
    value: object = 0


def count_warnings(function, *arguments):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        function(*arguments)
    return len(caught)


def reuse(item, change, count=3):
    for number in range(1, count + 1):
        yield item
        change(item, number)


def count_for_generator(items):
    return count_warnings(lambda: [*watch_generator(items, "step")])


def test_reused_object_causes_a_warning_only_if_its_visible_content_changes():
    cases = [
        ({"a": 0}, lambda row, n: row.update(a=n), 1),
        ({"a": 1}, lambda row, n: row.update(a=1.0), 1),
        ({"a": "xy"}, lambda row, n: row.update(a="".join("xy")), 0),
        ([], list.append, 1),
        (set(), set.add, 1),
        (deque(), deque.append, 1),
        (bytearray(1), lambda data, n: data.__setitem__(0, n), 1),
        (ET.Element("a"), lambda element, n: element.set("n", str(n)), 1),
        (ET.Element("a"), lambda element, n: setattr(element, "text", str(n)), 1),
        (ET.Element("a"), lambda element, n: ET.SubElement(element, "b"), 1),
        (Plain(), lambda item, n: setattr(item, "value", n), 1),
        (Slotted(), lambda item, n: setattr(item, "value", n), 1),
        (Plain(), lambda item, n: setattr(item, "_private", n), 0),
        (Plain(), lambda item, n: setattr(item, "cached", 1), 0),
        (Plain([]), lambda item, n: item.value.append(n), 0),
    ]
    counts = [count_for_generator(reuse(item, change)) for item, change, _ in cases]
    assert counts == [expected for _, _, expected in cases]


def test_only_the_first_levels_of_an_item_are_inspected():
    item = inner = []
    for depth in range(LEVELS_MAX + 1):
        items = reuse(item, lambda _, number: inner.append(number))
        assert count_for_generator(items) == (depth < LEVELS_MAX)
        item = (item,) if depth % 2 else {"a": item}


def test_new_object_causes_a_warning_only_if_it_is_emptied():
    for change, expected in (list.clear, 1), (list.pop, 0), (list.reverse, 0):
        items = reuse([1, 2], lambda item, _, change=change: change(item), 1)
        assert count_for_generator(items) == expected
    assert count_for_generator(reuse([], lambda *_: None)) == 0
    assert count_for_generator(groupby("aab")) == 1


def test_watch_reads_exactly_the_requested_items():
    for count in 1, ITEMS_PER_SAMPLE, ITEMS_PER_SAMPLE + 3:
        items = iter(range(20))
        assert (read_and_watch(items, count, "step"), next(items)) == ([*range(count)], count)


def test_change_by_a_later_step_is_not_blamed_on_the_generator():
    def run(hook, by_generator, by_step):
        row = {}
        for number in range(3):
            row["generator"] = number * by_generator
            hook.on_yield()
            row["step"] = number * by_step
            yield row

    for by_generator, by_step in (0, 1), (1, 0), (1, 1):
        hook = GeneratorHook()
        items = run(hook, by_generator, by_step)
        assert count_warnings(read_and_watch, items, 3, "step", hook) == by_generator
        assert hook.on_yield is None


def test_held_items_are_inspected_at_growing_intervals():
    watch = HeldItemWatch()
    counts = [count_warnings(list, watch(reuse([], list.append))) for _ in range(8)]
    assert counts == [1, 1, 0, 1, 0, 0, 0, 1]


def test_late_change_of_a_record_is_reported_only_if_an_item_has_held_a_part_of_it():
    record = {"tags": ["a"]}
    for items, expected in ([(1, record["tags"]), ["a"]], 1), ([["a"]], 0):
        watch = HeldItemWatch()
        watch.get_record = lambda: record
        assert [*watch(items)] == items
        assert count_warnings(watch.report_late_change, record) == expected


def test_item_that_grows_after_its_yield_causes_a_warning_unless_it_is_shared():
    def fill(wrap, count):
        for _ in range(count):
            yield wrap(values := [])
            values.append(1)

    for wrap in lambda values: values, lambda values: (1, {"a": values}), Plain:
        for count in 1, 2:
            assert count_warnings(list, watch_completion(fill(wrap, count), "step")) == count
    assert count_warnings(list, watch_completion(reuse([], list.append), "step")) == 0
