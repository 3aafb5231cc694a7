"""Tests filters, expressions and tables in ``map-reduce run``, alone and with other flags."""

from __future__ import annotations

import csv
import io
import json
import os
import re
import shlex
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from map_reduce.cli import main
from map_reduce.cli.functions import BUILT_IN_FUNCTIONS, load_function
from map_reduce.cli.parser import build_parser
from map_reduce.cli.run_flags import EXAMPLES

JOBS = """
def numbered(n, line):
    yield line.split()[0], n
async def awaited(n, line):
    return [(line.split()[0], n)]
def failed(line):
    return " 500 " in line
"""


@pytest.fixture(autouse=True)
def files(working_folder):
    Path("a.log").write_text("/a 200 981\n/b 500 7\n/a 200 8982\n/a 500 -\n")
    Path("t.csv").write_text('city,amount\n"Rome,\n""IT""",10\nOslo,20\nOslo,3\n')
    Path("de.csv").write_text("k;n\na;7,25\na;0,25\nb;1.200\n")
    Path("doubt.csv").write_text("k;n\na;8\nb;1.200\n")
    Path("en.csv").write_text("K,N\nc,1\n")
    Path("n.txt").write_text("9\n10\n")
    Path("shell_jobs.py").write_text(JOBS)


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("a.log --where '\"x.py:y\" not in line' --head 1", "/a 200 981\n"),
        ("a.log --where 'f[2] == 500' --where 'f[3] > 5'", "/b 500 7\n"),
        ("a.log --where 'f[2] in (500, 503)' --map 'fields(1)'", "/b\n/a\n"),
        ("a.log --where shell_jobs.py:failed --reduce count --json", "2\n"),
        ("a.log --where 'f[9]' --value 3 --reduce count,sum,mean --csv", "count,sum,mean\n0,0,\n"),
        ("a.log --where 'f[9]' --key 1 --reduce count --tsv", "f1\tcount\n"),
        ("a.log --map 'f[1], f[3]' --reduce max,p50 --sort", "/a\t8982\t4981.5\n/b\t7\t7\n"),
        ("a.log --map 'f[3] * 2' --reduce sum", "19940\n"),
        ("a.log --map 'f[1]' --reduce count --sort --head 1", "/a\t3\n"),
        ("a.log --map 'f[1], f[3]' --top 1", "/a\t8982\n"),
        ("a.log --map 'f[2:]' --head 2", "200\n981\n"),
        ("a.log --key 2 --sort", "200\n200\n500\n500\n"),
        ("a.log --map words --reduce count --total", "12\n"),
        ("a.log --map 'fields([1, 2])' --reduce count --top 1", "('/a', '200')\t2\n"),
        ("a.log --map 'fields([1, 2])' --reduce count --top 1 --csv", "f1,f2,count\n/a,200,2\n"),
        ("a.log --key 1 --value 'f[3]' --reduce min,count --top 1", "/a\t981\t2\n"),
        ("a.log --map 'groups(\"(?P<p>/b) (5)\")' --reduce sum --csv", "p,sum\n/b,5\n"),
        ("a.log --map 'groups(\"(/b) (5)\", [2, 1])' --reduce count --json", '[["5", "/b"], 1]\n'),
        ("a.log --where 'f[2] > 200' --map shell_jobs.py:numbered", "/b\t1\n/a\t3\n"),
        ("a.log --where 'f[2] > 200' --map shell_jobs.py:awaited --retry 2", "/b\t1\n/a\t3\n"),
        ("a.log --map 'f[2]' --concurrency 2 --head 2", "200\n500\n"),
        ("a.log --map 'int(f[3])' --reduce sum --on-bad-record skip:1", "9970\n"),
        ("de.csv --where 'row[\"k\"]' --value n --reduce sum", "1207.5\n"),
        ('de.csv --where \'row["N"] > 8\' --map \'row.get("K"), "K" in row\'', "b\tTrue\n"),
        ("de.csv --key 'row[\"k\"]' --value n --reduce max --top 1", "b\t1200\n"),
        ('de.csv --map \'row["k"], row["n"].strip()\' --top 1', "b\t1200\n"),
        ("de.csv en.csv --csv", 'k,n\na,"7,25"\na,"0,25"\nb,1.200\nc,1\n'),
        ("n.txt --reduce max,sum", "10\t19\n"),
        ("n.txt --key 'line if f[1] > 9 else None' --reduce count --sort", "\t1\n10\t1\n"),
        ("t.csv --reduce count", "3\n"),
        ("t.csv --where 'row[\"amount\"] < 5'", '{"city": "Oslo", "amount": "3"}\n'),
        ("t.csv --map 'fields(\"city\")' --reduce count --sort", 'Oslo\t2\nRome,\\n"IT"\t1\n'),
        ("t.csv --map 'lambda n, r: [(r[\"city\"], 1)]' --reduce sum --top 1", "Oslo\t2\n"),
        ("t.csv --head 1 --tsv", 'city\tamount\nRome,\\n"IT"\t10\n'),
    ],
)
def test_query_prints_expected_output(shell, arguments, expected):
    assert shell(arguments) == expected


@pytest.mark.long
def test_printed_csv_is_read_back_unchanged(shell):
    with Path("t.csv").open(newline="") as file:
        assert [*csv.reader(io.StringIO(shell("t.csv --csv")))] == [*csv.reader(file)]


@pytest.mark.long
def test_table_output_has_all_columns_and_escapes_control_characters(shell):
    Path("x.jsonl").write_text('{"a": "\\u65e5\\u672c"}\n{"a": "\\u001b", "b": 0.123456}\n')
    assert shell("x.jsonl --table") == "a          b\n日本\n\\x1b  0.1235\n"


@pytest.mark.long
def test_head_does_not_read_whole_file(shell):
    Path("long.txt").write_text("1\n" * 2_000_000 + "x\n")
    assert shell("long.txt --map 'int(line)' --head 2") == "1\n1\n"


@pytest.mark.long
def test_ip_address_does_not_affect_decimal_mark_detection(shell):
    Path("times.log").write_text("192.168.100.200 1.200\n")
    assert shell("times.log --map 'f[1], f[2]' --reduce sum") == "192.168.100.200\t1.2\n"


@pytest.mark.long
def test_head_does_not_wait_for_end_of_pipe(shell):
    os.mkfifo("endless")

    def write():
        with suppress(BrokenPipeError), open("endless", "wb", buffering=0) as pipe:
            pipe.write(b"k;n\n")
            for _ in range(1000):
                pipe.write(b"a;7,5\nb;1.200\n" * 5000)
            ended.append(True)

    ended, writer = [], threading.Thread(target=write, daemon=True)
    writer.start()
    assert shell("endless --where 'row[\"n\"] > 8' --key k --head 2") == "b\nb\n"
    writer.join(60)
    assert not ended
    assert not writer.is_alive()


@pytest.mark.long
def test_cache_distinguishes_different_expressions(shell):
    for status, page in ((200, "/a\t2\n"), (500, "/a\t1\n/b\t1\n"), (200, "/a\t2\n")):
        assert shell(f"a.log --where 'f[2] == {status}' -g 1 --reduce count --sort --cache") == page


@pytest.mark.long
@pytest.mark.parametrize(
    ("format", "expected"),
    [
        ("csv", "f1,count,sum\n/b,1,7\n"),
        ("text", "/b\t1\t7\n"),
        ("jsonl", '["/b",{"count":1,"sum":7}]\n'),
    ],
)
def test_query_results_are_saved_in_requested_format(shell, format, expected):
    shell(f"a.log --where 'f[3] < 9' -g 1 --value 3 --reduce count,sum --out o --format {format}")
    assert "".join(path.read_text() for path in Path("o").glob("part-*")) == expected


@pytest.mark.long
def test_bad_records_are_saved_with_head_flag(shell):
    shell("a.log --map 'int(f[3])' --head 9 --on-bad-record skip --bad-records bad.jsonl")
    assert "/a 500 -" in json.loads(Path("bad.jsonl").read_text()).values()


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "wrong", "status", "advice", "expected"),
    [
        ("a.log", "--where '$2 = 500 && $3 > 1'", 1, "write (.*)", "/b 500 7\n"),
        ("t.csv --reduce count", "--where '$city == \"Oslo\"'", 1, "write (.*)", "2\n"),
        ("doubt.csv --where 'row[\"n\"] > 7' -g k", "", 1, "with (--decimal ,)", "a\nb\n"),
        ("a.log --total", "", 2, "such as (.*)", "4\n"),
        ("a.log --map 'int(f[3])' --head 9", "", 1, "keys: (.*)", "981\n7\n8982\n"),
        ("a.log --map 'int(f[3])' --reduce max", "", 1, "keys: (.*)", "8982\n"),
        ("a.log --reduce count --sort-values --top 1", "-g 1", 2, "or (--map '.*?')", None),
    ],
)
def test_flags_suggested_by_error_hint_work(shell, start, wrong, status, advice, expected):
    flags = re.search(advice, shell(f"{start} {wrong}", status))[1]
    assert shell(f"{start} {flags}") == (expected or "/a 200 8982\t1\n")


@pytest.mark.long
def test_hint_for_bare_column_name_works(shell):
    column = re.search(r"column write (\S+),", shell("t.csv --where 'amount > 15'", 1))[1]
    assert shell(f"t.csv --where '{column} > 15' --key city") == "Oslo\n"


@pytest.mark.parametrize(
    ("arguments", "status", "says"),
    [
        ("--map words --key 1", 2, "cannot be used with --key or --value"),
        ("--head 0", 2, "at least 1"),
        ("--head 1 --output o", 2, "use > FILE"),
        ("--csv --output o", 2, "use > FILE"),
        ("--top 1", 2, "use --head"),
        ("--rate 1/s", 2, "remove them"),
        ("--map 'lambda: 1'", 1, "lambda line:"),
        ("--map 'line[1:'", 1, "not a Python expression"),
        ("--reduce count,meen", 1, "did you mean 'mean'"),
        ("--map 'groups(\"(a)\", 2)'", 1, "has no group 2"),
        ("--where 'f[1] > 1'", 1, "'/a' is not a number"),
    ],
)
def test_invalid_queries_are_rejected_with_explanation(shell, arguments, status, says):
    assert says in shell(f"a.log {arguments}", status)


@pytest.mark.long
def test_help_starts_with_examples_and_lists_all_builtin_functions(capsys):
    with pytest.raises(SystemExit):
        main(["run", "--help"])
    assert capsys.readouterr().out.split("\n\n")[1].startswith("examples:")
    for command in re.findall(r"^  map-reduce (.*)", EXAMPLES, re.MULTILINE):
        build_parser().parse_args(shlex.split(command))
    for role in ("map", "reduce"):
        for name in BUILT_IN_FUNCTIONS[role][1]:
            assert load_function(name, role)
            assert re.search(rf"\b{name.partition('(')[0]}\b", EXAMPLES)


@pytest.mark.long
@pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")
def test_bad_records_are_saved_even_if_no_result_is_printed(shell, tmp_path):
    (tmp_path / "n.txt").write_text("1\nx\n")
    flags = f"--on-bad-record skip --bad-records {tmp_path}/bad.jsonl"
    assert "1 bad record was skipped" in shell(f"{tmp_path}/n.txt --map 'int(line)' {flags}", 1)
    assert '"x"' in (tmp_path / "bad.jsonl").read_text()
