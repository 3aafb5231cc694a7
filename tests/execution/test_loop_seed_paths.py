"""With ``dedupe``, a call's random numbers depend on its item instead of the item's position."""

from types import SimpleNamespace

import pytest

from map_reduce.execution.loops.function import LoopFunction
from map_reduce.plan.labels import StepLabel


@pytest.mark.parametrize("make_item", [str, lambda name: SimpleNamespace(name=name)])
def test_equal_items_share_a_seed_path_with_dedupe(make_item):
    find_path = LoopFunction(str, StepLabel(0, "ask"), dedupes=True).find_seed_path
    assert find_path(0, make_item("a")) == find_path(1, make_item("a"))
    assert find_path(0, make_item("a")) != find_path(0, make_item("b"))
