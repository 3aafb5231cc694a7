"""A step with call limits warns if it loses changes to its items, or if its results change."""

import functools
import uuid
import warnings
from collections import deque
from dataclasses import dataclass, field
from datetime import date
from types import SimpleNamespace

import numpy
import pytest

from map_reduce import Cache, Options
from map_reduce.execution.calls.item_changes import has_changed, outline_item

ROWS = [{"id": number, "tags": ["b", "a", str(number)]} for number in range(6)]


def mark(row):
    if row["id"] == 4:
        row["language"] = "en"
    return True


def mark_again(row):
    return mark(row)


async def mark_async(row):
    return mark(row)


def sort_tags(tags):
    tags.sort()
    return len(tags)


def sort_all_tags(ids, tags):
    return [*map(sort_tags, tags)]


def has_tags(row):
    return bool(sorted(row["tags"]))


def list_warnings(run, topic="changes its argument"):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run()
    return [str(one.message) for one in caught if topic in str(one.message)]


CHANGING_STEPS = {
    "filter(mark)": lambda rows: rows.filter(mark, retry=1),
    "filter(mark_async)": lambda rows: rows.filter(mark_async),
    "filter(mark_again)": lambda rows: rows.filter(mark_again, dedupe=True),
    "with_column(sort_tags)": lambda rows: rows.with_column("n", sort_tags, "tags"),
    "with_column(sort_all_tags)": lambda rows: rows.with_column(
        "n", sort_all_tags, "id", "tags", batch_size=4, dedupe=True
    ),
}


def test_filter_that_changes_its_row_warns(read):
    [text] = list_warnings(read(ROWS).filter(mark, retry=1).collect)
    assert "filter(mark)" in text
    assert "return the changed item" in text


@pytest.mark.long
@pytest.mark.parametrize("name", CHANGING_STEPS)
def test_every_cached_run_warns_once(read, name):
    options = Options(cache=Cache(values=uuid.uuid4().hex))
    # The second run reuses whole stages, and the third only the calls.
    for rows in ROWS, ROWS, ROWS[::-1]:
        [text] = list_warnings(CHANGING_STEPS[name](read(rows, options=options)).collect)
        assert name in text


@pytest.mark.long
@pytest.mark.parametrize("name", CHANGING_STEPS)
def test_take_warns_once(read, name):
    assert len(list_warnings(lambda: CHANGING_STEPS[name](read(ROWS)).take(6))) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    "add_step",
    [
        lambda rows: rows.filter(has_tags, retry=1),
        lambda rows: rows.map(mark, retry=1),
        lambda rows: rows.map(mark, default=None),
        lambda rows: rows.with_column(
            "n", lambda ids: [ids.pop(0) for _ in ids[:]], "id", batch_size=4
        ),
    ],
)
def test_step_that_loses_no_change_does_not_warn(read, add_step):
    assert list_warnings(add_step(read(ROWS)).collect) == []


@pytest.mark.parametrize("limits", [{"retry": 1}, {"concurrency": 1}])
def test_function_that_reuses_its_result_warns(read, limits):
    buffer = []

    def fill(number):
        buffer[:] = [number]
        return number, buffer

    [text] = list_warnings(read(range(4)).map(fill, **limits).collect, "after returning")
    assert "map(fill)" in text


def test_function_that_returns_an_unchanged_shared_object_does_not_warn(read):
    shared = {"label": ["a"]}
    assert list_warnings(read(range(4)).map(lambda _: shared, retry=1).collect, "returning") == []


@dataclass
class Ticket:
    text: str = "a b"
    notes: list = field(default_factory=list)

    @functools.cached_property
    def words(self):
        return self.text.split()


@dataclass(slots=True)
class Point:
    x: int = 0


def make_item():
    item = {
        "ticket": Ticket(),
        "pair": (Point(), {1}, deque([1]), SimpleNamespace(a=1)),
        "array": numpy.zeros(3),
        "dates": numpy.array(["2020-01-01"], "datetime64[D]"),
        "day": date(2020, 1, 1),
        "text": "long text " * 5,
        "missing": float("nan"),
    }
    item["cycle"] = item
    return item


@pytest.mark.parametrize(
    ("statement", "is_change"),
    [
        ("item['new'] = None", True),
        ("item['text'] += '!'", True),
        ("item['other'] = item.pop('day')", True),
        ("item['day'] = item['day'].replace(day=2)", True),
        ("item['ticket'].language = 'en'", True),
        ("item['ticket'].notes.append(1)", True),
        ("item['pair'][0].x = 0.0", True),
        ("item['pair'][1].add(2)", True),
        ("item['pair'][2].clear()", True),
        ("item['pair'][3].a = 2", True),
        ("item['array'][2] = 1", True),
        ("item['text'] = item['text'].lower()", False),
        ("item['ticket'].notes = []", False),
        ("item['ticket'].words", False),
        ("item['ticket']._memo = 1", False),
        ("vars(item['ticket']), repr(item)", False),
    ],
)
def test_only_real_changes_are_detected(statement, is_change):
    item = make_item()
    before = outline_item(item)
    exec(statement)
    assert has_changed(item, before) == is_change
