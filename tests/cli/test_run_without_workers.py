"""Tests how ``map-reduce run`` translates its flags, with an inline server or a fake one."""

import shlex
from contextlib import nullcontext
from datetime import date
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from map_reduce import ServerInterface
from map_reduce.calls import Retry
from map_reduce.cli import input_flags, run, run_input
from map_reduce.cli.parser import build_parser
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.errors import ConfigError, InputError
from map_reduce.files import INPUT_FORMATS
from map_reduce.job import Cache, Options

PARSER = build_parser()


def parse(arguments):
    return PARSER.parse_args(["run", *shlex.split(arguments)])


@pytest.fixture(autouse=True)
def files(working_folder):
    Path("a.log").write_text("/a 200 981\n/b 500 7\n/a 200 8982\n/a 500 -\n")
    Path("de.csv").write_text("k;n\na;7,25\na;0,25\nb;1.200\n")


@pytest.fixture(scope="module")
def inline():
    with ServerInterface("inline", quiet=True) as server:
        yield server


@pytest.fixture
def query(inline, monkeypatch, capsys):
    monkeypatch.setattr(run, "ServerInterface", lambda *_, **__: nullcontext(inline))

    def query(arguments, status=0):
        actual = run.run_job(parse(arguments))
        out, query.err = capsys.readouterr()
        assert actual == status, query.err
        return out

    return query


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--where 'f[2] == 500' --where 'f[3] != 7'", "/a 500 -\n"),
        ("--where 'f[9]' --value 3 --reduce count,sum,mean --csv", "count,sum,mean\n0,0,\n"),
        ("--map 'f[1], f[3]' --reduce max,count --sort --csv", "f1,max,count\n/a,8982,2\n/b,7,1\n"),
        ("--map 'f[1]' --reduce count --sort --head 1", "/a\t3\n"),
        ("--map 'f[1], f[3]' --top 1 --csv", "f1,f3\n/a,8982\n"),
        ("--map 'FNR - 1' --head 2", "0\n1\n"),
        ("--map 'fields(2)' --head 1", "200\n"),
        ("--map words --reduce count --total", "12\n"),
        ("--map 'lambda n, line: [(n % 2, n)]' --where 'FNR > 1' --reduce sum --top 1", "1\t4\n"),
        ("--key 3 --sort", "-\n7\n981\n8982\n"),
        ("--key 1,3 --value 2 --reduce sum --top 1 --csv", "f1,f3,sum\n/a,-,500\n"),
        ("--key 'f[1]' --value 3 --reduce count --sort", "/a\t2\n/b\t1\n"),
        ("--reduce count", "4\n"),
    ],
)
def test_query_over_lines_prints_expected_output(query, arguments, expected):
    assert query(f"a.log {arguments}") == expected


def test_decimal_mark_is_detected_in_a_table(query):
    assert query("de.csv --value n --reduce sum") == "1207.5\n"


def test_decimal_mark_detection_skips_unreadable_files_only_if_the_job_does(monkeypatch):
    monkeypatch.setattr(run_input, "describe_input", describe := Mock(side_effect=InputError("x")))
    for policy, skips in (("fail", False), ("skip", True), ("skip:1", True)):
        options = parse(f"a.log --value 3 --reduce sum --on-bad-record {policy}")
        with pytest.raises(InputError):
            run_input.apply_detected_decimal_mark(None, options, run_input.load_query(options), "f")
        describe.assert_called_with("f", skip_unreadable=skips)
    for flags in ("--value 3 --reduce sum --decimal ,", "--key 1"):
        options = parse(f"a.log {flags}")
        loaded = run_input.load_query(options)
        assert run_input.apply_detected_decimal_mark(None, options, loaded, "f") is loaded


def test_query_derives_columns_numeric_fields_and_kind_of_job():
    for flags, header, numeric, is_plain in (
        ("", "line", [], False),
        ("--map words --reduce count", "word count", [], True),
        ("--map words --reduce count --where 'f[2] > 1'", "word count", [2], False),
        ("--map words --reduce count --total", "count", [], False),
        ("--map lines", "line", [], False),
        ("--map 'fields(1, number=3)' --reduce sum", "f1 sum", [3], True),
        ("--map 'fields(1, value=3)'", "f1 f3", [], False),
        ("--map 'groups(\"(?P<p>a)(b)\")'", "p group2", [], False),
        ("--map 'lambda n, line: []'", "key value", [], False),
        ("--map 'f[1], f[2], f[3]' --reduce p95", "f1 f2 p95", [3], False),
        ("--map 'f[1], f[2]' --reduce count", "f1 count", [], False),
        ("--key 'Price (EUR)' --value n --reduce last --top 1", "Price (EUR) last", ["n"], False),
        ("--key a,-1 --value n --reduce last", "a f-1 last", [], False),
        ("--key a --top 1", "a value", [], False),
        ("--value n --reduce 'top(2)'", "top(2)", ["n"], False),
        ("--value n", "n", [], False),
    ):
        loaded = run_input.load_query(parse(f"a.log {flags}"))
        assert " ".join(loaded.layout.header()) == header, flags
        assert [
            field.value for field in loaded.list_number_fields(with_operands=True)
        ] == numeric, flags
        assert loaded.is_plain_job == is_plain, flags


def test_input_flags_are_converted_to_reader_arguments(monkeypatch):
    def record_calls(name, reader):
        def build(*paths, **arguments):
            return name, arguments

        build.__wrapped__ = reader
        return build

    readers = {name: record_calls(name, reader) for name, reader in INPUT_FORMATS.items()}
    monkeypatch.setattr(input_flags, "INPUT_FORMATS", readers)
    typed = {"types": {"*": "infer", "a=b": int, "d": date}, "missing": ["-", "n/a"]}
    for flags, format, arguments in (
        ("--types 'infer, a=b=int,d = Date' --missing '-, n/a'", "csv", typed),
        ("--types infer --header 'a, b'", "csv", {"types": "infer", "header": ["a", "b"]}),
        ("--input-format csv --separator '\\t'", "csv", {"separator": "\t"}),
        ("--input-format csv --decimal , --key 1", "csv", {"decimal": ","}),
        ("--input-format records --separator '\\n\\0'", "records", {"separator": "\n\0"}),
        ("--encoding ascii", "lines", {"encoding": "ascii"}),
        ("--separator ';' --decimal , --key 1", "lines", {}),
        ("--separator ';' --where 'NF > 1'", "lines", {}),
        ("--sheet s --encoding ascii", "excel", {"sheet": "s"}),
        ("--input-format csv --separator ';' --key 1", "csv", {"separator": ";"}),
        ("--array a", "json", {"array": "a"}),
        ("--input-format bytes", "bytes", {"binary": True}),
    ):
        options = parse(f"a.log {flags}")
        assert run_input.choose_input(options, run_input.load_query(options)) == (format, arguments)


def test_cache_per_item_implies_the_cache():
    assert run._cache_from_flags(parse("a.log --cache-per-item")) == Cache(per_item=True)
    assert run._cache_from_flags(parse("a.log --cache")) == Cache()


def test_conflicting_flags_are_rejected(query):
    for flags, message in {
        "--on inline --address embedded": "use only one",
        "--bad-records bad": "skipping is not enabled",
        "--mapper cat --cache": "the cache cannot see",
        "--mapper cat --cache-per-item": "the cache cannot see",
        "--combiner cat --seed 0": "--seed has no effect",
        "--reducer cat --retry 0": "do not work with it",
        "--key 1 --calls-max 1": "apply only to calls",
        "--map words --value 1": "cannot be used with --key",
        "--key 1 --total --reduce count": "remove --key",
        "--key 1 --combine 'sum(values)'": "needs a reducer",
        "--value 1,2": "takes one column",
        "--map words --reduce sum --partition-by a": "needs named columns",
        "--map words --reduce sum --rows-per-file 1": "need named columns",
        "--map words --reduce sum --bytes-per-file 1": "need named columns",
        "--key 1 --reduce count --by str": "--by needs --reduce",
        "--decimal x": "--decimal must be",
        "--input-format csv --missing x": "add --types infer",
        "--input-format jsonl --sheet s": "--sheet cannot be used",
        "--types a=complex": "invalid entry",
        "--types int": "invalid entry",
    }.items():
        with pytest.raises(ConfigError, match=message):
            query(f"a.log {flags}")


def test_failed_record_is_reported_with_hints(query):
    for flags, can_replay in (("--head 9", False), ("--reduce max", True)):
        query(f"a.log --map 'int(f[3])' {flags}", 1)
        assert "--on-bad-record skip:10" in query.err
        assert ("map-reduce replay" in query.err) == can_replay


def test_saved_query_has_named_columns(query):
    query("a.log --where 'f[3] < 9' --key 1 --value 3 --reduce sum --output o.csv --single-file")
    assert Path("o.csv").read_text() == "f1,sum\n/b,7\n"


@pytest.fixture
def submit(monkeypatch, capsys):
    """Return a function that runs a plain job on a fake server, and returns its arguments."""
    server = MagicMock(is_embedded=True)
    server.__enter__.return_value = server
    monkeypatch.setattr(run, "ServerInterface", lambda *_, **__: server)

    def submit(flags):
        job = submit.job = Mock(counters={}, skipped_total=0, report=Mock(cache=None))
        job.__class__ = JobHandle
        job.stream.return_value = [("a", 1), ("b", 2)]
        server.startup.return_value = job
        assert run.run_job(parse(f"a.log --map words --reduce sum {flags}")) == 0
        submit.out = capsys.readouterr().out
        return server.startup.call_args.kwargs

    return submit


def test_flags_of_a_plain_job_become_its_options(submit):
    for flags, fields in {
        "": {},
        "--task-timeout 9 --memory 999 --seed 0": {"timeout_s": 9, "memory_mb_max": 999, "seed": 0},
        "--no-backups --profile": {"backups": False, "profile": True},
        "--workers-per-node 2 --gpus-per-worker 1": {"workers_per_node": 2, "gpus_per_worker": 1},
        "--concurrency 2 --calls-max 3 --retry 4": {"concurrency": 2, "calls_max": 3, "retry": 4},
        "--retry-on OSError": {"retry": Retry(on=(OSError,))},
        "--retry-on OSError --retry 7": {"retry": Retry(7, (OSError,))},
        "--cache": {"cache": Cache()},
        "--cache-version 2": {"cache": Cache(version="2")},
        "--depends-on a.log": {"cache": Cache(files=["a.log"])},
    }.items():
        assert submit(flags)["options"] == Options(**{"cache": False} | fields), flags


def test_plain_job_is_saved_and_released_as_requested(submit):
    for flags, expected, calls in (
        ("--sort-values --head 1", (False, True, ""), ["stream", "release"]),
        ("--output o", (False, False, "jsonl"), ["save", "release"]),
        ("--output o --write-header", (False, False, "csv"), ["save", "release"]),
        ("--output o --by str", (False, False, ""), ["save", "release"]),
        (
            "--on-bad-record skip --bad-records b",
            (False, False, ""),
            ["save_bad_records", "stream"],
        ),
    ):
        arguments = submit(flags)
        assert (arguments["sort"], arguments["sort_values"], arguments["save_as"]) == expected
        assert [call[0] for call in submit.job.method_calls] == calls
    assert submit.out == "a\t1\nb\t2\n"
