"""Paid results are found under the digests that earlier releases computed, and stored again."""

import sys
from collections import deque
from decimal import Decimal

import pytest
from call_result_files import KEY, OWNER

from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.cache.call_results.writer import CallResultWriter
from map_reduce.counters import Origin
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.previous_outcomes import CallOutcomeRestorer
from map_reduce.fingerprints import fingerprint_items
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.entry_names import NEW_RESULTS_MARK, has_old_call_results
from map_reduce.migrations.forwarded_items import ForwardedItemDigester
from map_reduce.migrations.item_digests import digest_unregistered
from map_reduce.pickling import PROCESS, markers
from map_reduce.pickling.pickler import DataPickler

PRICE, IN_FILE = Decimal("1.5"), Decimal("1.500000000")


@pytest.fixture
def run(store, tmp_path):
    """Returns the results of items by their positions, using ``fresh`` for those not cached."""

    def run(items, fresh, kind=RecordCall):
        reader = CallResultReader(store, KEY)
        restorer = CallOutcomeRestorer(
            ManagedFunction(str, None),
            None,
            reader.find,
            (),
            has_cache=True,
            has_old_results=reader.has_old_results,
        )
        calls = [kind(number, Origin("", number), item) for number, item in items.items()]
        for call in restorer.restore(deque(calls)):
            if not call.is_restored:
                call.conclude(fresh, None)
            CallResultWriter(store, KEY, OWNER, tmp_path).add((), call.to_rows())
        return [call.result for call in calls]

    return run


def make_old(folder):
    for path in [*folder.iterdir()]:
        path.rename(folder / path.name.replace(f".{NEW_RESULTS_MARK}", ".123456"))


def test_former_digests_are_not_tried_for_a_key_without_old_files(run):
    run({0: IN_FILE}, "first")
    assert run({0: PRICE}, "second") == ["second"]


@pytest.mark.parametrize("kind", [RecordCall, BatchCall])
def test_result_under_a_former_digest_is_stored_once_under_the_current_one(run, folder, kind):
    wrap = (lambda value: [value]) if kind is BatchCall else (lambda value: value)
    run({0: wrap(IN_FILE)}, wrap("paid"), kind)
    make_old(folder)
    for _ in range(2):
        assert run({0: wrap(PRICE)}, wrap("again"), kind) == [wrap("paid")]
    [old] = [path for path in folder.iterdir() if has_old_call_results(path.name)]
    old.unlink()
    assert len([*folder.iterdir()]) == 1
    assert run({0: wrap(PRICE)}, wrap("again"), kind) == [wrap("paid")]


def test_converted_result_does_not_hide_the_results_of_equal_items(run, store, folder, tmp_path):
    digest = ItemDigester(with_code=True).digest([IN_FILE])
    for number in 0, 1:
        call = RecordCall(number, Origin("", number), IN_FILE, digest, result=number)
        CallResultWriter(store, KEY, OWNER, tmp_path).add((), call.to_rows())
    make_old(folder)
    assert run({0: PRICE}, "again") == [0]
    assert run({0: PRICE, 1: PRICE}, "again") == [0, 1]


@pytest.mark.parametrize("with_code", [True, False])
def test_unnamed_marker_can_be_digested_as_ordinary_instance(sandbox, with_code):
    kind = sandbox.load("rules", RULES).Plain
    token = markers.register(marker := kind())
    digester = ItemDigester(with_code=with_code)
    assert digester.digest([marker]) != digester.digest([marker])
    plain = digester.digest([kind()])
    assert digest_unregistered(digester, [marker], ()) == plain
    for values, known in (([marker], {token}), ([marker, object()], ()), ([kind()], ())):
        assert digest_unregistered(digester, values, known) is None


RULES = """
A = B = 1
class Plain: pass
class Constant:
    def run(self): return Constant
class Item:
    def run(self): return A, B
"""


@pytest.mark.parametrize(("name", "rate"), [("Constant", 1), ("Item", 1), ("Item", 2)])
def test_forwarded_digest_uses_imported_method_only_if_its_globals_are_unchanged(
    sandbox, name, rate
):
    rules = sandbox.load("rules", RULES)
    rules.B = rate
    item = sandbox.send(getattr(rules, name)(), DataPickler)
    forwarded = ForwardedItemDigester().digest([item])
    # The old releases sent the class by value, and its methods by name.
    [replacement] = PROCESS.from_items.values()
    type(item).run = replacement.imported.run
    setattr(sys.modules["rules"], name, replacement.imported)
    assert (fingerprint_items([item]).digest == forwarded) == (rate == 1)


def test_forwarded_digest_of_class_without_methods_omits_its_module(sandbox):
    item = sandbox.send(sandbox.load("rules", RULES).Plain(), DataPickler)
    forwarded = ForwardedItemDigester().digest([item])
    assert fingerprint_items([item]).digest != forwarded
    del sys.modules["rules"]
    assert fingerprint_items([item]).digest == forwarded
