"""Which changes of a yielded item are an error if it is held, without running a pipeline."""

import xml.etree.ElementTree as ET
from collections import deque
from dataclasses import dataclass
from itertools import groupby

from map_reduce.errors import FunctionError
from map_reduce.execution.operations.item_watch import watch_generator
from map_reduce.execution.operations.outlines import OBJECTS_MAX


@dataclass
class Plain:
    value: object = 0


@dataclass(slots=True)
class Slotted:
    value: object = 0


def reuse(item, change, count=3):
    for number in range(1, count + 1):
        yield item
        change(item, number)


def is_rejected(items):
    try:
        [*watch_generator(items, "step")]
    except FunctionError:
        return True
    return False


def test_reused_object_is_rejected_only_if_its_visible_content_changes():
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
    counts = [is_rejected(reuse(item, change)) for item, change, _ in cases]
    assert counts == [expected for _, _, expected in cases]


def test_only_the_first_objects_of_an_item_are_inspected():
    item = inner = []
    for depth in range(OBJECTS_MAX + 1):
        items = reuse(item, lambda _, number: inner.append(number))
        assert is_rejected(items) == (depth < OBJECTS_MAX)
        item = (item,) if depth % 2 else {"a": item}


def test_new_object_is_rejected_only_if_it_is_emptied():
    for change, expected in (list.clear, 1), (list.pop, 0), (list.reverse, 0):
        items = reuse([1, 2], lambda item, _, change=change: change(item), 1)
        assert is_rejected(items) == expected
    assert is_rejected(reuse([], lambda *_: None)) == 0
    assert is_rejected(groupby("aab")) == 1
