"""Jobs over CSV and JSON lines."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Csv, JsonLines, Options, ServerInterface, reducers
from map_reduce.errors import MapError


def amount(line_number: int, row: dict[str, str]) -> list[tuple[str, float]]:
    return [(row["city"], float(row["amount"]))]


@pytest.fixture
def sales(tmp_path: Path) -> Path:
    """A CSV file that is large enough for several splits."""
    path = tmp_path / "sales.csv"
    path.write_text("city,note,amount\n" + 'Rome,"one\ntwo",1.5\nOslo,,2\n' * 100_000)
    return path


@pytest.mark.long
@pytest.mark.parametrize("how", [{}, {"sort": True}])
def test_job_sums_csv_column_by_key(
    server: ServerInterface, sales: Path, how: dict[str, Any]
) -> None:
    totals = server.startup(Csv(sales), amount, reducers.sum, **how).result()
    assert totals == {"Rome": 150_000, "Oslo": 200_000}


@pytest.mark.slow
@pytest.mark.workers
def test_csv_stored_as_dataset_is_reusable(server: ServerInterface, sales: Path) -> None:
    with server.dataset(Csv(sales)) as stored:
        for _ in range(2):
            totals = server.startup(stored, amount, reducers.sum).result()
            assert totals == {"Rome": 150_000, "Oslo": 200_000}
    assert "6 splits" in str(server.explain(Csv(sales), amount, reducers.sum))


def test_bad_csv_row_is_reported_or_skipped(server: ServerInterface, tmp_path: Path) -> None:
    path = tmp_path / "sales.csv"
    path.write_text("city,amount\nRome,1\nOslo,none\nOslo,2,3\nRome,4\n")
    with pytest.raises(MapError, match=r"line 3 of .*sales.csv"):
        server.startup(
            Csv(path, header=["city", "amount", "x"], skip_lines=1, pad_rows=True), amount, max
        ).result()
    job = server.startup(Csv(path), amount, reducers.sum, options=Options(on_bad_record="skip:2"))
    with warns_of_skipped("2 bad records"):
        assert job.result() == {"Rome": 5}
    assert [where.partition(" of ")[0] for where, _, _ in job.skipped] == ["line 3", "line 4"]


def test_job_reads_json_lines_with_line_numbers(server: ServerInterface, tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"user": "ann", "n": 2}\n\n{"user": "ann", "n": 3}\n')

    def user(line_number: int, event: dict[str, Any]) -> list[tuple[str, int]]:
        return [(event["user"], event["n"] * line_number)]

    files = JsonLines(str(tmp_path / "*.jsonl"))
    assert server.startup(files, user, reducers.sum).result() == {"ann": 6}
