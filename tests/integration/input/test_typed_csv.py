"""End-to-end tests of the ``types=``, ``missing=`` and ``columns=`` arguments of ``Csv``."""

from __future__ import annotations

import gzip
import os
import zipfile
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from map_reduce import Csv, Options, ServerInterface, maps, reducers
from map_reduce.errors import ConfigError, FunctionError, InputUnreadableError, MapReduceWarning
from map_reduce.testing.input_records import read_records

SALES = "City,amount,day,zip\nRome,1.10,2026-01-02,00100\nOslo,,2026-01-03,0150\nRome,2.20,,00118\n"

TYPES = {"amount": Decimal, "day": date}

ROWS = [
    {"City": "Rome", "amount": Decimal("1.10"), "day": date(2026, 1, 2), "zip": "00100"},
    {"City": "Oslo", "amount": None, "day": date(2026, 1, 3), "zip": "0150"},
    {"City": "Rome", "amount": Decimal("2.20"), "day": None, "zip": "00118"},
]


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface(quiet=True, slots=1) as started:
        yield started


def write(folder: Path, text: str = SALES, name: str = "sales.csv") -> Path:
    (folder / name).write_text(text)
    return folder / name


def rows_of(data: Any) -> list[Any]:
    return [record.value for record in read_records(data)]


@pytest.mark.long
def test_jobs_pipelines_and_datasets_get_typed_rows(
    server: ServerInterface, tmp_path: Path
) -> None:
    (packed := tmp_path / "sales.csv.gz").write_bytes(gzip.compress(SALES.encode()))
    sales = Csv(packed, types=TYPES)
    assert repr(server.read(sales).collect()) == repr(ROWS)
    with server.dataset(sales) as stored:
        assert server.read(stored).take(2) == ROWS[:2]
    job = server.startup(sales, maps.fields("day", number="amount"), reducers.sum)
    assert job.result() == {date(2026, 1, 2): Decimal("1.10"), None: Decimal("2.20")}


@pytest.mark.long
def test_builtin_steps_apply_types_and_column_selection(
    server: ServerInterface, tmp_path: Path
) -> None:
    path = write(tmp_path, "n,m\n" + "1,2\n01,2\n" * 500)
    assert dict(server.read(Csv(path, types={"n": int})).count_by("n").collect()) == {1: 1000}
    assert dict(server.read(Csv(path, columns=["m"])).count_by("m").collect()) == {"2": 1000}


@pytest.mark.long
def test_converter_functions_run_in_workers_and_are_separate_per_input(
    server: ServerInterface, tmp_path: Path
) -> None:
    path, script = write(tmp_path), os.getpid()
    upper = Csv(path, types={"City": lambda text: (text.upper(), os.getpid() != script)})
    assert server.read(upper).take(1)[0]["City"] == ("ROME", True)
    with server.dataset(upper) as stored:
        both = [stored, Csv(path, types={"City": lambda text: (text.lower(), True)})]
        job = server.startup(both, maps.fields("City"), reducers.count, sort=True)
        cities = [(city, True) for city in ("OSLO", "ROME", "oslo", "rome")]
        assert [*job.result().items()] == [*zip(cities, (1, 2, 1, 2), strict=True)]
        with pytest.raises(FunctionError, match="attach"):
            server.read(server.attach(stored.id)).collect()
    unsendable = (row for row in ROWS)
    with pytest.raises(FunctionError, match=r"a function in types= .* cannot be sent"):
        server.read(Csv(path, types={"City": lambda text: next(unsendable)})).collect()


@pytest.mark.long
def test_cache_key_covers_types_and_converter_functions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    path, calls = write(tmp_path, "n\n2\n"), str(tmp_path / "calls")

    def times(factor: int) -> Any:
        def convert(text: str) -> int:
            with open(calls, "a") as file:
                file.write("x")
            return factor * int(text)

        return convert

    with ServerInterface(quiet=True, slots=1) as server:

        def run(kind: Any) -> str:
            data, options = Csv(path, types={"n": kind}), Options(cache=True)
            job = server.startup(data, maps.fields("n"), reducers.count, options=options)
            return repr(*job.result())

        kinds = (int, float, times(2), times(3), times(2))
        assert [*map(run, kinds)] == ["2", "2.0", "4", "6", "4"]
    assert Path(calls).read_text() == "xx"


@pytest.mark.long
def test_unconvertible_cell_makes_row_a_bad_record(server: ServerInterface, tmp_path: Path) -> None:
    sales = Csv(write(tmp_path, SALES + "Bern,N/A,2026-01-04,3000\n"), types=TYPES)
    with pytest.raises(InputUnreadableError, match=r"line 5 of .*sales.csv.*'N/A' in column 'amou"):
        server.read(sales).collect()
    with pytest.warns(MapReduceWarning):
        assert server.read(sales, options=Options(on_bad_record="skip:1")).collect() == ROWS
    assert rows_of(Csv(*sales.paths, types=TYPES, missing=["N/A"]))[3]["amount"] is None


@pytest.mark.parametrize(
    ("text", "values", "untyped"),
    [("a,b\n1,x\n,\n\n,y\n", [1, None, None], 2), ('a\n1\n\n""\n3\n', [1, None, 3], 3)],
)
def test_row_of_empty_cells_is_kept_in_typed_csv(
    tmp_path: Path, text: str, values: Any, untyped: int
) -> None:
    path = write(tmp_path, text)
    assert [row["a"] for row in rows_of(Csv(path, types={"a": int}, empty_rows="keep"))] == values
    assert len(rows_of(Csv(path))) == untyped


def test_converter_error_names_line_column_and_function(tmp_path: Path) -> None:
    sales = Csv(write(tmp_path), types={"zip": lambda text: 1 / 0})
    with pytest.raises(InputUnreadableError, match=r"line 2 .*'zip'.*test_typed_csv.*ZeroDivision"):
        rows_of(sales)


def test_columns_option_selects_orders_and_names_columns(tmp_path: Path) -> None:
    sales = Csv(write(tmp_path), columns=["day", "city"], types={"Day": date, "zip": bool})
    assert [*rows_of(sales)[0].items()] == [("day", date(2026, 1, 2)), ("city", "Rome")]


@pytest.mark.parametrize("given", [{"types": {"amuont": int}}, {"columns": ["amuont"]}])
def test_an_unknown_column_is_an_error(tmp_path: Path, given: Any) -> None:
    with pytest.raises(InputUnreadableError, match=r"no column 'amuont' \(did you mean 'amount'"):
        rows_of(Csv(write(tmp_path), **given))


def test_decimal_mark_is_inferred_per_column(tmp_path: Path) -> None:
    path = write(tmp_path, "a;b\n7,50;0.5\n1.200;1.200\n2,25 €;0.25\n")
    rows = rows_of(Csv(path, types={"a": Decimal, "b": float}))
    assert [(str(row["a"]), row["b"]) for row in rows] == [
        ("7.50", 0.5),
        ("1200", 1.2),
        ("2.25", 0.25),
    ]
    path = write(tmp_path, "a;b\n1.200;x\n")
    with pytest.raises(InputUnreadableError, match="decimal="):
        rows_of(Csv(path, types={"a": float}))
    assert rows_of(Csv(path, types={"a": float}, decimal=","))[0]["a"] == 1200


def test_ambiguous_decimal_mark_is_inferred_from_other_column(tmp_path: Path) -> None:
    path = write(tmp_path, "weight;price\n1,200;2,5\n3,400;10,75\n")
    assert [row["weight"] for row in rows_of(Csv(path, types={"weight": float}))] == [1.2, 3.4]


def test_all_files_get_the_same_inferred_types(tmp_path: Path) -> None:
    write(tmp_path, "n,code,note\n1,12,\n", "a.csv")
    write(tmp_path, "N,code,note\n2.5,007,NA\n", "b.csv")
    assert repr(rows_of(Csv(tmp_path / "*.csv", types="infer"))) == repr(
        [{"n": 1.0, "code": "12", "note": None}, {"N": 2.5, "code": "007", "note": "NA"}]
    )


@pytest.mark.parametrize(("cell", "wider"), [("007", "str"), ("1.5", "float"), ("1" * 19, "str")])
def test_unconvertible_cell_after_sample_suggests_explicit_types(
    tmp_path: Path, cell: str, wider: str
) -> None:
    text = "n,note\n" + f"1,{'x' * 200}\n" * 3000 + f"{cell},x\n"
    (path := tmp_path / "late.csv.gz").write_bytes(gzip.compress(text.encode()))
    with pytest.raises(InputUnreadableError, match=f"line 3002 .*types={{'n': {wider}, 'note': s"):
        rows_of(Csv(path, types="infer"))


@pytest.mark.long
def test_multiline_cells_do_not_break_type_inference(tmp_path: Path) -> None:
    row = '1,"' + "a line, with a comma\n" * 50 + '"\n'
    assert rows_of(Csv(write(tmp_path, "n,note\n" + row * 900), types="infer"))[0]["n"] == 1


def test_type_inference_includes_last_line_without_newline(tmp_path: Path) -> None:
    (path := tmp_path / "small.csv.gz").write_bytes(gzip.compress(b"n\n1\n2.5"))
    assert rows_of(Csv(path, types="infer")) == [{"n": 1}, {"n": 2.5}]


def test_type_inference_samples_archive_members(tmp_path: Path) -> None:
    with zipfile.ZipFile(path := tmp_path / "both.zip", "w") as archive:
        archive.writestr("a.csv", "n\n1\n")
        archive.writestr("b.csv", "n\n2.5\n")
    assert rows_of(Csv(path, types="infer")) == [{"n": 1}, {"n": 2.5}]


def test_column_absent_from_sample_needs_a_type_if_it_has_numbers(tmp_path: Path) -> None:
    for number in range(25):
        write(tmp_path, "n,late\n1,2\n" if number == 23 else "n\n1\n", f"{number:02}.csv")
    with pytest.raises(InputUnreadableError, match="'late' has no value in the sample"):
        rows_of(Csv(tmp_path / "*.csv", types="infer"))


@pytest.mark.long
def test_explain_prints_inferred_types_as_valid_python_argument(
    server: ServerInterface, tmp_path: Path
) -> None:
    sales = Csv(write(tmp_path), types="infer")
    argument = "types={'City': str, 'amount': float, 'day': date, 'zip': str}"
    assert argument in server.read(sales).explain()
    assert argument in str(server.explain(sales, maps.fields("day"), reducers.count))
    job = server.startup(sales, maps.fields("day"), reducers.count)
    job.wait()
    assert argument in str(job.explain())
    assert rows_of(Csv(*sales.paths, **eval(f"dict({argument})"))) == rows_of(sales)


@pytest.mark.long
def test_types_are_inferred_from_pipe(server: ServerInterface) -> None:
    reading, writing = os.pipe()
    with open(writing, "w") as file:
        file.write("n\n1\n2\n")
    with open(reading):
        numbers = server.read(Csv(f"/dev/fd/{reading}", types="infer"))
        assert "types={'n': int}" in numbers.explain()
        assert numbers.collect() == [{"n": 1}, {"n": 2}]


@pytest.mark.parametrize(
    "given",
    [
        {"types": "int"},
        {"types": {"a": "int"}},
        {"types": {0: int}},
        {"types": {"a": int}, "header": False},
        {"types": {"a": int}, "missing": "N/A"},
        {"missing": ["N/A"]},
        {"columns": "a"},
    ],
)
def test_invalid_arguments_are_rejected_immediately(given: Any) -> None:
    with pytest.raises(ConfigError):
        Csv("sales.csv", **given)
