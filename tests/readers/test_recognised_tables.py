"""A messy real-world table gives the same result as the clean table, or a clear error."""

from __future__ import annotations

import csv
import gzip
import io
import os
import random
import subprocess
import sys
import threading

import pytest
from reader_helpers import records, shrink

from map_reduce import Csv, JsonLines, Options, Parquet, ServerInterface, maps, reducers
from map_reduce.errors import InputEncodingError, InputUnreadableError, MapError
from map_reduce.testing import sequential
from map_reduce.util.written_numbers import EITHER, UNKNOWN, DecimalMarkError, parse_number

TABLE = "city,amount\nRome,10\nOslo,20\nRome,5\n"
AMOUNTS = maps.fields("city", number="amount")


@pytest.fixture
def save(tmp_path):
    def save(text, name="sales.csv", encoding="utf-8"):
        path = tmp_path / name
        path.write_bytes(text.encode(encoding) if isinstance(text, str) else text)
        return path

    return save


@pytest.fixture(scope="module")
def server():
    with ServerInterface("inline", progress=False) as server:
        yield server


def sums(data, function=AMOUNTS):
    return sequential(data, function, reducers.sum)


@pytest.mark.parametrize(
    ("title", "is_ambiguous"),
    [
        ("Sales report\n", False),
        ("Sales, March 2024\n\n", True),
        ("Sales, March 2024\n", True),
        ("Sales,\n,\n", False),
        ("\n# made by a program, version 2, today\n# second remark\n", False),
        ("sep=,\nSales\n", False),
        ('"Sales\nof March"\nExported:,2024-03-01\n\n', False),
        ("Sales; all cities\n\n", False),
    ],
)
def test_title_lines_are_skipped_but_counted_in_line_numbers(save, tmp_path, title, is_ambiguous):
    path = save(title + TABLE)
    skipped = title.count("\n") if is_ambiguous else None
    if is_ambiguous:
        with pytest.raises(InputUnreadableError, match=f"skip_lines={skipped} for the second"):
            records(Csv(path), tmp_path)
    found = records(Csv(path, skip_lines=skipped), tmp_path)
    assert found[0] == (title.count("\n") + 1, {"city": "Rome", "amount": "10"})
    assert len(found) == 3


@pytest.mark.parametrize(
    "text",
    [
        "#city,amount\nRome,n/a\nOslo,2\n",
        "city,amount\n\nRome,none\nOslo,2\n",
        "a, b\nx, y\n1, 2\n",
    ],
)
def test_header_is_not_mistaken_for_title(save, tmp_path, text):
    assert len(records(Csv(save(text)), tmp_path)) == 2


def test_row_longer_than_header_raises_error_even_if_it_has_empty_cell(save):
    with pytest.raises(InputUnreadableError):
        sums(Csv(save("city,amount\n\n,late,unpaid\nRome,x,y\n")))


def test_explicit_arguments_override_detection(save):
    with pytest.raises(InputUnreadableError, match="skip_lines=1"):
        sums(Csv(save("Sales\n" + TABLE), skip_lines=0))
    with pytest.raises(InputEncodingError):
        sums(Csv(save(TABLE + "Köln,1\n", encoding="cp1252"), encoding="utf-8"))
    path = save("city;amount\nRome;1.200\n")
    assert sums(Csv(path, decimal=",")) == {"Rome": 1200}
    assert sums(Csv(path), maps.fields("city", number="amount", decimal=".")) == {"Rome": 1.2}


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.filterwarnings("ignore:the column names in .* are skipped as a title")
def test_random_tables_match_csv_module(save, tmp_path, monkeypatch, seed):
    draw = random.Random(seed)
    shrink(monkeypatch, draw.choice([40, 1000]), draw.choice([16, 1000]))
    words = ["Köln", "a b", 'say "x"', "x,y", "x;y", "two\nlines", "", "# x", "7", " Málaga"]
    names = ["id", *draw.sample(["city", "Größe", "unit price", "b"], draw.randint(1, 4))]
    out, separator = io.StringIO(), draw.choice(",;\t|")
    writer = csv.writer(out, delimiter=separator, lineterminator=draw.choice(["\n", "\r\n"]))
    rows = ([number, *draw.choices(words, k=len(names) - 1)] for number in range(20))
    writer.writerows([names, *rows])
    titles = draw.choices(["Report\n", "# a, b\n", "\n", "Sales, May\n\n"], k=draw.randint(0, 3))
    path = save("".join(titles) + out.getvalue(), encoding=draw.choice(["utf-8", "cp1252"]))
    expected = list(csv.DictReader(io.StringIO(out.getvalue()), delimiter=separator))
    assert [row for _, row in records(Csv(path), tmp_path)] == expected


@pytest.mark.long
def test_cp1252_is_detected_even_in_large_or_compressed_files(save):
    text = TABLE + ("x" * 99 + ",0\n") * 4000 + "Köln,1\n"
    assert sums(Csv(save(text, encoding="cp1252")))["Köln"] == 1
    assert sums(Csv(save(gzip.compress((TABLE + "Köln,1\n").encode("cp1252")))))["Köln"] == 1


@pytest.mark.parametrize(
    "rows",
    [
        "Köln,1\n".encode() + b"M\xe1laga,2\n",
        b"K\xc3,1\n",
        "Москва,1\n".encode("koi8-r"),
        "Köln,1\n".encode("cp850"),
    ],
)
def test_corrupt_utf_8_or_unsupported_code_page_raises_encoding_error(save, rows):
    with pytest.raises(InputEncodingError):
        sums(Csv(save(TABLE.encode() + rows)))


@pytest.mark.long
def test_file_mixing_cp1252_and_utf_8_raises_encoding_error(save):
    data = (TABLE + "Köln,1\n" + ("x" * 99 + ",0\n") * 4000).encode("cp1252") + "Köln,1\n".encode()
    with pytest.raises(InputEncodingError, match="mixes two encodings"):
        sums(Csv(save(gzip.compress(data))))


@pytest.mark.parametrize(
    ("text", "mark", "number"),
    [
        ("7,50", ",", 7.5),
        ("1.200", ",", 1200),
        ("1.200", UNKNOWN, 1.2),
        ("-1.234.567,5 €", ",", -1234567.5),
        ("1\xa0200,5", EITHER, 1200.5),
        ("($1,200.50)", UNKNOWN, -1200.5),
        ("CHF 1'200", UNKNOWN, 1200),
        ("₹12,34,567", ".", 1234567),
        ("\N{MINUS SIGN}5", UNKNOWN, -5),
        ("0.125", EITHER, 0.125),
    ],
)
def test_formatted_numbers_are_parsed(text, mark, number):
    assert repr(parse_number(text, mark)) == repr(number)


@pytest.mark.parametrize("text", ["1,2,3", "12%", "1.2.2024", "5 kg", "--5", "$", "12 34", "<5"])
def test_non_numeric_strings_are_rejected(text):
    for mark in (UNKNOWN, ".", ",", EITHER):
        with pytest.raises(ValueError, match="not a number"):
            parse_number(text, mark)


@pytest.mark.parametrize(
    ("text", "mark"), [("7,5", UNKNOWN), ("1,200", UNKNOWN), ("7.5", ","), ("1.200", EITHER)]
)
def test_ambiguous_decimal_mark_error_suggests_decimal_argument(text, mark):
    with pytest.raises(DecimalMarkError, match="decimal="):
        parse_number(text, mark)


@pytest.mark.long
def test_decimal_mark_detection_uses_whole_file_and_other_columns(save):
    text = "city;amount\nRome;1.200\n" + "Oslo;1\n" * 9000 + "Rome;0,5\n"
    assert sums(Csv(save(text + "Oslo;0,5\n"))) == {"Rome": 1200.5, "Oslo": 9000.5}
    assert sums(Csv(save("city;amount;tax\nRome;1.200;0,19\nRome;1;0,07\n"))) == {"Rome": 1201}
    assert sums(Csv(save("city,amount\nRome,1.200\n"))) == {"Rome": 1.2}


def test_decimal_mark_of_one_file_is_not_applied_to_another(save):
    commas = save("city;amount\nRome;7,5\n", "a.csv")
    assert sums(Csv(commas, save("city,amount\nRome,0.5\n"))) == {"Rome": 8}
    with pytest.raises(ValueError, match=r"can be 1\.2 or 1200"):
        sums(Csv(commas, save("city,amount\nRome,1.200\n")))


def test_quoted_empty_cell_is_a_row_in_single_column_table(save, tmp_path):
    found = records(Csv(save('city\nRome\n""\n\nOslo\n')), tmp_path)
    assert [row["city"] for _, row in found] == ["Rome", "", "Oslo"]


@pytest.mark.parametrize("name", ["a\tb", '"a\tb"', '"\t\n a\tb\t\n"'])
def test_tab_in_column_name_is_not_a_separator(save, tmp_path, name):
    [(_, row)] = records(Csv(save(f"{name},c\n1,2\n")), tmp_path)
    assert row == {"a\tb": "1", "c": "2"}


def test_too_few_header_names_raise_error_with_hint(save):
    with pytest.raises(InputUnreadableError, match="omit the option if the file has a header row"):
        sums(Csv(save("id,city,amount\n1,Rome,2\n"), header=["city", "orders"]))


@pytest.mark.long
def test_job_reports_detected_format_once_and_counts_empty_cells(server, save, capsys):
    text = "Umsatz\n\nCity;Amount\nKöln;1.200,00\nKöln;\nOslo;7,50 €\n"
    files = Csv(path := save(text, encoding="cp1252"))
    job = server.startup(path, AMOUNTS, reducers.sum)
    assert job.result() == {"Köln": 1200, "Oslo": 7.5}
    assert job.counters == {"rows without a value in 'amount'": 1}
    pairs = server.read(files).filter(bool).map(AMOUNTS)
    assert pairs.collect() == pairs.take(5) == [("Köln", 1200), ("Oslo", 7.5)]
    [line] = [line for line in capsys.readouterr().err.splitlines() if ": inferred " in line]
    assert all(
        word in line for word in ("CSV", "skip_lines=", "cp1252", "'City'", "decimal commas")
    )


@pytest.mark.long
@pytest.mark.parametrize("repeats", [2, 40_000])
def test_decimal_mark_is_detected_in_pipe_without_losing_rows(server, tmp_path, repeats):
    os.mkfifo(pipe := tmp_path / "pipe")
    text = "city;amount\n" + "Rome;0,5\nRome;1.200\n" * repeats
    threading.Thread(target=pipe.write_text, args=(text,), daemon=True).start()
    assert server.startup(pipe, AMOUNTS, reducers.sum).result() == {"Rome": 1200.5 * repeats}


def test_ambiguous_decimal_mark_in_dataset_raises_map_error(server, save):
    dataset = server.dataset(Csv(save("city;amount\nRome;1.200\n")))
    with pytest.raises(MapError, match=r"can be 1\.2 or 1200"):
        server.startup(dataset, AMOUNTS, reducers.sum).result()


@pytest.mark.long
def test_fast_scanner_honours_detected_decimal_mark(server, save):
    rows = "city;amount\n" + "Rome;0,5\nRome;1.200\nOslo;1,250\n" * 300
    job = server.startup(Csv(save(rows)), AMOUNTS, reducers.sum)
    assert job.result() == {"Rome": 1200.5 * 300, "Oslo": 1.25 * 300}
    with pytest.raises(MapError, match=r"can be 1\.2 or 1200"):
        server.startup(Csv(save("city;amount\nRome;1.200\n")), AMOUNTS, reducers.sum).result()
    late = gzip.compress(("city;amount\n" + "Rome;0,5\n" * 3000 + "Rome;7.5\n").encode())
    with pytest.raises(MapError, match="is read with decimal commas"):
        server.startup(Csv(save(late)), AMOUNTS, reducers.sum).result()


@pytest.mark.long
def test_cache_is_not_reused_for_different_decimal_mark(server, save, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    path = save("city;amount\nRome;1.200\nRome;7\n")
    for mark, total in ((",", 1207), (".", 8.2)):
        options = Options(cache=True)
        job = server.startup(Csv(path, decimal=mark), AMOUNTS, reducers.sum, options=options)
        assert job.result() == {"Rome": total}


@pytest.mark.long
def test_column_names_can_differ_in_case_between_files(server, save):
    files = Csv(save(TABLE, "a.csv"), save("CITY, Amount\nRome,1\n", "b.csv"))

    def amount(number, row):
        return [((row["city"], *row), int(row["amount"]))]

    assert server.startup(files, amount, reducers.sum).result() == {
        ("Rome", "city", "amount"): 15,
        ("Oslo", "city", "amount"): 20,
        ("Rome", "CITY", "Amount"): 1,
    }
    assert dict(server.read(files).count_by("City").collect()) == {"Rome": 3, "Oslo": 1}
    assert {"CITY": "Rome", "Amount": "1"} in server.read(files).sort("city").collect()


@pytest.mark.long
def test_nulls_and_column_name_case_are_handled_in_json_and_parquet(server, save, tmp_path):
    pa, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    table = tmp_path / "sales.parquet"
    parquet.write_table(pa.table({"City": ["Rome"] * 2, "AMOUNT": [2, None], "x": [0, 0]}), table)
    lines = save('{"City": "Rome", "amount": 2}\n{"city": "Rome", "amount": null}\n')
    chosen = Parquet(table, columns=["city", "amount"])
    for files in (JsonLines(lines), Parquet(table), chosen):
        job = server.startup(files, AMOUNTS, reducers.sum)
        assert (job.result(), [*job.counters.values()]) == ({"Rome": 2}, [1])
    assert server.read(chosen).take(1) == [{"city": "Rome", "amount": 2}]


@pytest.mark.long
def test_cli_reads_thousands_if_one_cell_proves_the_separator(save):
    path = save("city,amount\n" + 'Rome,"1,200"\n' * 40 + 'Rome,"1,250,000"\n')
    flags = ["--key", "city", "--value", "amount", "--reduce", "sum"]
    command = [sys.executable, "-m", "map_reduce", "run", path, *flags]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=True)
    assert done.stdout == "Rome\t1298000\n"
