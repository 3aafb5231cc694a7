"""The digesters of items agree with the plain fingerprint, in each state of a worker."""

import random
import sys

import pytest

from map_reduce.fingerprints import fingerprint_items, items
from map_reduce.fingerprints.generated_classes import GeneratedClassDigester
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.stage_items import StageDigester

SCRIPT = """
import os
MISSING = object(); OTHER = object(); RATE = 1; MEMO = {}; TABLE = {1: 1}; ROWS = [1]
class Result: pass
class Item:
    size = 1
    def run(self): return RATE, MEMO, TABLE, ROWS, Result, 'SHOP_MODE'
class Unit: pass
Unit.BASE = Unit()
"""


@pytest.mark.parametrize("with_code", [True, False])
def test_digests_and_tokens_equal_those_of_fingerprint(sandbox, with_code):
    main = sandbox.run(SCRIPT + "os.environ['SHOP_MODE'] = '1'")
    unit = main.Unit()
    samples = [[1, {"a": ()}], [main.MISSING], [main.OTHER], [unit], [main.Unit.BASE]]
    samples += [
        [unit, unit],
        [unit, main.Unit()],
        [main.Item(), main.os],
        [main.Item(), main.os.environ],
    ]
    expected = [fingerprint_items(values, with_code=with_code) for values in samples]
    for seed in range(2):
        digester = ItemDigester(with_code=with_code)
        order = random.Random(seed).sample(range(len(samples)), len(samples))
        for index in order + order:
            assert digester.digest(tuple(samples[index])) == expected[index].digest
        assert digester.tokens == {token for found in expected for token in found.tokens}
        assert digester.digest([unit, object()]) != digester.digest([unit, object()])
        assert not digester.has_generated_classes


def test_tokens_of_code_can_be_collected_without_digesting_it(sandbox):
    item = sandbox.run(SCRIPT).Item()
    for is_wanted in (False, True):
        digester = ItemDigester(with_code=False, with_all_tokens=is_wanted)
        digester.digest([item])
        assert ("class __main__:Result" in dict(digester.tokens)) == is_wanted


def test_memo_is_cleared_at_its_limit(sandbox, monkeypatch):
    main = sandbox.run(SCRIPT)
    digester = ItemDigester(with_code=True)
    first = digester.digest([main.Item()])
    main.RATE = 2
    assert digester.digest([main.Item()]) == first
    monkeypatch.setattr(items, "MEMOIZED_OBJECTS_MAX", 2)
    digester.digest([main.Unit()])
    assert digester.digest([main.Item()]) != first


def test_generated_class_has_digest_with_and_without_its_package(sandbox):
    vendor = sandbox.load("vendor", "def make(): return type('Row', (), {})()", installed=True)
    row = [vendor.make()]
    digester = ItemDigester(with_code=True)
    expected = [digester.digest(row)]
    digester.digest([range(1)])
    assert digester.has_generated_classes
    del sys.modules["vendor"]
    expected.append(fingerprint_items(row).digest)
    assert expected[0] != expected[1]
    assert [
        GeneratedClassDigester(has_imported=flag).digest(row) for flag in (True, False)
    ] == expected


@pytest.mark.parametrize("change", ["RATE = 2", "Item.size = 2", "MEMO[1] = 1"])
def test_stage_ignores_changes_made_by_its_calls(sandbox, change):
    main = sandbox.run(SCRIPT)
    later = [main.Unit(), main.Item()]
    expected = fingerprint_items(later).digest
    digester = StageDigester()
    with digester.attempt():
        digester.digest([main.Item()])
        exec(change, vars(main))
    with digester.attempt():
        assert digester.digest(later) == expected


def test_stage_sees_changes_between_attempts(sandbox, monkeypatch):
    monkeypatch.setattr(items, "MEMOIZED_OBJECTS_MAX", 0)
    main = sandbox.run(SCRIPT)
    digester = StageDigester()
    for change in (
        "",
        "RATE = 2",
        "Item.size = 2",
        "TABLE[1] = 2",
        "TABLE[2] = TABLE.pop(1)",
        "ROWS[0] = 2",
        "Unit.last = 1",
    ):
        exec(change, vars(main))
        with digester.attempt():
            for item in (main.Item(), main.Unit()):
                assert digester.digest([item]) == fingerprint_items([item]).digest, change
