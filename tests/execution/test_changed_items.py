"""Which changes of a yielded item cause a warning, without running a pipeline."""

import warnings
import xml.etree.ElementTree as ET
from collections import deque
from dataclasses import dataclass
from itertools import groupby

import pytest

from map_reduce.execution.operations.changed_items import (
    ITEMS_PER_SAMPLE,
    read_and_watch,
    watch_generator,
)
from map_reduce.execution.operations.item_window import ItemWindow, Verdict
from map_reduce.execution.operations.outlines import OBJECTS_MAX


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
        (Plain(), lambda item, n: setattr(item, "added", n), 1),
        (Plain([]), lambda item, n: item.value.append(n), 1),
    ]
    counts = [count_for_generator(reuse(item, change)) for item, change, _ in cases]
    assert counts == [expected for _, _, expected in cases]


def test_only_the_first_objects_of_an_item_are_inspected():
    item = inner = []
    for depth in range(OBJECTS_MAX + 1):
        items = reuse(item, lambda _, number: inner.append(number))
        assert count_for_generator(items) == (depth < OBJECTS_MAX)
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


@pytest.mark.parametrize(
    ("statement", "verdict"),
    [
        ("row['text'] = 'ab'.lower()", Verdict.UNCHANGED),
        ("row['text'] += 'c'", Verdict.COMPLETED),
        ("row['n'] += 1", Verdict.COMPLETED),
        ("row['new'] = 1", Verdict.COMPLETED),
        ("row['lines'] = [*row['lines'], 2]", Verdict.COMPLETED),
        ("row['lines'].append(2); row['n'] = 7", Verdict.COMPLETED),
        ("row['plain'].value.add(2)", Verdict.COMPLETED),
        ("row.clear()", Verdict.RECYCLED),
        ("row['text'] = None", Verdict.RECYCLED),
        ("row['lines'].pop()", Verdict.RECYCLED),
        ("row['n'] = 7", Verdict.UNCLEAR),
        ("row['lines'][:] = [2, 3]", Verdict.UNCLEAR),
        ("row['new'] = 1; row['text'] = 'x'", Verdict.UNCLEAR),
        ("row['new'] = 1; row['lines'].clear()", Verdict.UNCLEAR),
    ],
)
def test_verdict_names_the_kind_of_change(statement, verdict):
    row = {"text": "ab", "n": 1, "lines": [1], "plain": Plain({1})}
    window = ItemWindow()
    window.open_item(row)
    window.close_item()
    exec(statement)
    assert window.judge(accumulates="+=" in statement) is verdict


@pytest.mark.parametrize("by_step", [False, True])
@pytest.mark.parametrize("by_generator", [False, True])
def test_change_by_a_later_step_is_not_blamed_on_the_generator(by_generator, by_step):
    row = {"generator": 0, "step": 0}
    window = ItemWindow()
    for number in range(3):
        row["generator"] = number * by_generator
        window.open_item(row)
        row["step"] = number * by_step
        window.close_item()
    is_recycled = window.judge(accumulates=False) is Verdict.RECYCLED
    assert (is_recycled, window.is_edited) == (by_generator, by_step)
