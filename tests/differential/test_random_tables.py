"""Random pipelines over real files match plain loops. ``compare_with_loops.py`` runs many more."""

import inspect
import re
from collections import Counter
from types import SimpleNamespace

import pytest
from compare_with_loops import Comparison, open_comparison, run_round
from random_tables import draw_runs
from table_cases import Case
from variant_runs import OBSTACLES, SETTINGS

from map_reduce import Pipeline, reducers

NOT_COMPARED = {"estimate", "explain", "release", "schema", "show", "to_pandas", "to_sql"}
"""These methods return no items, or only convert the items of another action."""


class AbsentLibrary:
    """Runs nothing, so that each sample keeps all its items."""

    def observe(self, case, table, check):
        table.is_observed = True

    def prepare(self, case, table, action):
        pass


@pytest.mark.long
def test_random_programs_use_every_step_action_and_reducer(tmp_path):
    methods = {name for name, _ in inspect.getmembers(Pipeline, callable) if name[0] != "_"}
    unused = {f".{name}" for name in methods - NOT_COMPARED}
    unused |= {f"reducers.{name}" for name in reducers.__all__ if name != "Reducer"}
    for seed in range(300):
        (folder := tmp_path / str(seed)).mkdir()
        for run in draw_runs(Case(seed, folder, AbsentLibrary())):
            unused -= set(re.findall(r"reducers\.\w+|\.\w+", run.program))
        if not unused:
            break
    assert not unused


def test_first_cases_match_plain_loops_inline(tmp_path, monkeypatch):
    monkeypatch.setitem(SETTINGS, "workers", (0, 0, 0))
    monkeypatch.setitem(OBSTACLES, "compiled", True)
    with open_comparison(tmp_path) as comparison:
        for seed in range(3):
            comparison.check_case(seed)


def test_wrong_result_is_reported_with_its_program_and_command(tmp_path, capsys):
    runner = SimpleNamespace(run=lambda program, variant: ["wrong"], paths=Counter())
    assert not run_round(Comparison(runner, tmp_path), iter([8]))
    output = capsys.readouterr().out
    assert "server.read(" in output
    assert "scripts/suites/differential --seed 8" in output
