"""The TPC-H benchmark queries return the same results as in DuckDB."""

import pytest

pytest.importorskip("duckdb")

from tpch import data, with_duckdb, with_loops, with_pipelines

pytestmark = [pytest.mark.long, pytest.mark.workers]

SCALE = 0.02


@pytest.fixture(scope="module")
def tables(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tpch")
    data.make_tables(folder, SCALE)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("number", data.NUMBERS)
def test_pipeline_and_loop_results_match_duckdb(server, tables, number):
    expected = with_duckdb.run(number, tables)
    assert expected, "the scale is too small for this query"
    assert None not in expected[0]
    table = with_pipelines.open_tables(server, tables, uses_column_names=bool(number % 2))
    assert data.are_equal(with_pipelines.answer(number, table), expected)
    assert data.are_equal(with_loops.run(number, tables), expected)
