"""Tests how ``regression/compare`` detects slowdowns, using synthetic timings."""

import sys

import pytest

if sys.platform == "win32":
    pytest.skip("the benchmarks need the resource module", allow_module_level=True)

from lib.usage import Run
from regression import compare, verdict
from regression.programs import DEFAULT_GROUPS, Prepared
from regression.verdict import OK, SLOWER, UNCLEAR

PYTHONS = {"old": "old", "new": "new"}


@pytest.mark.parametrize(
    ("new_s", "outcome"),
    [
        pytest.param([0.5, 0.5], OK, id="faster"),
        pytest.param([1.04, 1.04], OK, id="within tolerance"),
        pytest.param([1.5, 1.0, 1.0], OK, id="one outlier"),
        pytest.param([1.1] * 8, SLOWER, id="always slower"),
        pytest.param([1.3, 0.9, *[1.3] * 6], SLOWER, id="slower except once"),
        pytest.param([1.3, 1.3, 0.9, 1.3, 0.9, 1.3, 1.3, 1.3], UNCLEAR, id="inconsistent"),
    ],
)
def test_slowdown_gets_extra_rounds_and_must_repeat(new_s, outcome):
    remaining = list(new_s)

    def run(version):
        # The first phase never looks slower, so only the second one can cause extra rounds.
        return {"first": Run(1, 1), "second": Run(remaining.pop(0) if version == "new" else 1, 1)}

    phases = verdict.alternate(run, rounds=2, extra_rounds=6)
    assert remaining == []
    assert [verdict.judge(rounds) for rounds in phases.values()] == [OK, outcome]


def test_versions_take_turns_at_running_first():
    order = []
    verdict.alternate(lambda version: order.append(version) or {"": Run(1, 1)}, 3, 6)
    assert order == ["old", "new", "new", "old", "old", "new"]


def test_different_results_fail_the_program(monkeypatch):
    monkeypatch.setattr(compare, "load_page_cache", lambda paths: None)
    program = Prepared(lambda python: {"": Run(1, 1, result=python)})
    with pytest.raises(RuntimeError, match="the new version's result differs"):
        compare.time_program(program, PYTHONS, 1, 1)


@pytest.mark.parametrize(
    ("new", "message"),
    [
        ('["2", "/new", false, "3"]', "The new version runs without its C extension"),
        ('["1", "/old", true, "3"]', "Both interpreters import the same installation"),
    ],
)
def test_unsuitable_installations_are_rejected(monkeypatch, new, message):
    outputs = {"old": '["1", "/old", true, "3"]', "new": new}
    monkeypatch.setattr("lib.measure.run", lambda command, env: outputs[command[0]])
    with pytest.raises(SystemExit, match=message):
        compare.check_installations(PYTHONS)


def test_programs_are_selected_by_group_or_name():
    selected = compare.select_programs(["cache", "tpch/6", "arrays"])
    assert selected == {"loops": ["arrays"], "pool": ["arrays"], "tpch": ["6"], "cache": ["logs"]}
    assert list(compare.select_programs(DEFAULT_GROUPS)) == DEFAULT_GROUPS
    with pytest.raises(ValueError, match="tpch/23"):
        compare.select_programs(["tpch/23"])
