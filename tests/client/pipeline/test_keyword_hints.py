"""Passes the keywords of other libraries, and runs the code that the errors suggest."""

import functools
import inspect
import pickle
import random
from pathlib import Path

import pytest

import map_reduce
from map_reduce import Csv, Options, Pipeline, ServerInterface
from map_reduce.util.keyword_table import CALL_LIMITS, KEYWORD_HINTS, OTHER_OPTIONS

ROWS = [
    {"id": 1, "city": "Rome", "amount": 5},
    {"id": 2, "city": "Oslo", "amount": None},
    {"id": 3, "city": "Rome", "amount": 2},
]
FIRST, SECOND, THIRD = ROWS
COLUMNS = [{"city": row["city"], "amount": row["amount"]} for row in ROWS]
JOINED = [{**FIRST, "id_right": 9}, {**THIRD, "id_right": 9}]


def case(program, expected=True, csv="city,amount\nRome,5\n"):
    """A program with {} in place of the suggested code, its result, and the text of data.csv."""
    return program, expected, csv


def csv_case(text, **row):
    return case("server.read({}).collect()", [row], text)


# The keys are the first function and the first keyword of each entry that suggests code.
CASES = {
    "ServerInterface slots": case("'4 workers' in close({}).where"),
    "ServerInterface progress": case("close({})._progress"),
    "server.map timeout": case("[*server.map(abs, [-1], {})]", [1]),
    "map timeout": case("{}._options.timeout_s", 60),
    "server.map num_gpus": case("server.read(data, {})._options.gpus_per_worker", 1),
    "map num_gpus": case("{}._options.gpus_per_worker", 1),
    "server.map retries": case("[*server.map(abs, [-1], {})]", [1]),
    "server.map max_concurrency": case("[*server.map(abs, [-1], {})]", [1]),
    "server.map return_as": case("sorted(server.map(abs, [-1, -2], {}))", [1, 2]),
    "server.map args": case("[*server.map({}, [3])]", [6]),
    "map batched": case("rows.{}.collect()", ROWS),
    "map_batches batch_size": case("server.read(range(101)).write(len, {})", [100, 1]),
    "map_batches batch_format": case("rows.write(lambda frame: frame.shape, {})", [(3, 3)]),
    "map_groups batch_format": case(
        "rows.map_groups('id', lambda frame: [frame.shape], {}).collect()", [(1, 3)] * 3
    ),
    "sort by": case("rows.{}.collect()", [SECOND, THIRD, FIRST]),
    "sort ascending": case("rows.{}.collect()", [FIRST, THIRD, SECOND]),
    "sort na_position": case("rows.{}.collect()", [THIRD, FIRST, SECOND]),
    "top by": case("rows.{}", [FIRST, THIRD]),
    "top ascending": case("rows.{}", [THIRD, FIRST]),
    "sample frac": case("30 < server.read(range(1000)).{}.count() < 200"),
    "sample n": case("len(set(server.read(range(99)).{}))", 2),
    "sample random_state": case("server.read(range(10)).sample(0.25, {}).collect()", [0, 8, 9]),
    "distinct subset": case("rows.{}.sort('id').collect()", [FIRST, SECOND]),
    "distinct keep": case("rows.{}.sort('id').collect()", [SECOND, THIRD]),
    "group_by by": case("dict(rows.group_by({}))", {"Rome": [FIRST, THIRD], "Oslo": [SECOND]}),
    "group_by dropna": case("server.read([FIRST, dict(city=None)]).{}.collect()", [FIRST]),
    "count_by sort": case("rows.{}.collect()", [("Rome", 2), ("Oslo", 1)]),
    "join by": case("rows.{}.sort('id').collect()", JOINED),
    "join join_type": case("rows.join(other, 'city', {}).count()", 3),
    "join suffix": case("rows.{}.take(1)[0]['other_id']", 9),
    "drop columns": case("rows.{}.take(1)", [{"id": 1}]),
    "save partition_cols": case(
        "sorted(path.parent.name for path in rows.save('out', {}))", ["city=Oslo", "city=Rome"]
    ),
    "save max_rows_per_file": case("len(rows.save('out', {}))", 2),
    "save overwrite": case("rows.save('out') and len(rows.save('out', {}))", 1),
    "save compression": case("rows.{}[0].suffixes", [".csv", ".gz"]),
    "save columns": case("server.read(JsonLines(*rows.{})).collect()", COLUMNS),
    "save sep": case("rows.{} or Path('out.csv').read_text().split()[0]", "id;city;amount"),
    "to_sql if_exists": case("rows.to_sql('sqlite:///out.db', 'table', {})", 3),
    "to_sql name": case("rows.{}", 3),
    "server.read sep": csv_case("a,b;c\n1,2;3\n", **{"a,b": "1,2", "c": "3"}),
    "server.read types": csv_case("city,amount\nRome,5\n", city="Rome", amount=5.0),
    "server.read infer_schema": csv_case("city,amount\nRome,5\n", city="Rome", amount=5),
    "server.read header": csv_case("Rome,5\n", town="Rome", total="5"),
    "server.read missing": csv_case("city,amount\nRome,N/A\n", city="Rome", amount=None),
    "Csv skiprows": case("[*server.read(Csv('data.csv', {}))]", [{"b": "1"}], "a\nb\n1\n"),
    "Csv escapechar": case("[*server.read(Csv('data.csv', {}))]", [{"a": '"'}], 'a\n"\\""\n'),
    "Csv usecols": case("[*server.read(Csv('data.csv', {}))]", [{"city": "Rome"}]),
    "server.read columns": case("{}.collect()", COLUMNS),
    "server.read sheet": case(
        "other.to_pandas().to_excel('data.xlsx', sheet_name='May', index=False) "
        "or server.read({}).collect()",
        [{"id": 9, "city": "Rome"}],
    ),
    "server.read format": csv_case("city,amount\nRome,5\n", city="Rome", amount="5"),
    "server.read encoding": csv_case("city,amount\nKöln,5\n", city="Köln", amount="5"),
    "JsonArray record_path": case(
        "[*server.read(JsonArray('data.csv', {}))]", [2], '{"errors": [1], "results": [2]}'
    ),
    "Sql partition_column": case(
        "rows.to_sql('sqlite:///out.db', 't') "
        "and server.read(Sql('sqlite:///out.db', 'select * from t', {})).sort('id').collect()",
        ROWS,
    ),
    "server.read filter": case("{}.collect()", [FIRST, THIRD]),
    "server.read nrows": case("{}.collect()", [FIRST, SECOND]),
    "server.read on_bad_lines": case("{}.map(lambda row: -row['amount']).collect()", [-5, -2]),
}

CODE = {
    f"{functions.split()[0]} {names.split()[0]}": hint.removeprefix("write ").partition("  #")[0]
    for (functions, names), hint in KEYWORD_HINTS.items()
    if not hint.startswith("remove it: ")
}


def close(server):
    server.close()
    return server


def find_function(server, name):
    if name.startswith("server."):
        return getattr(server, name.removeprefix("server."))
    return getattr(map_reduce if name[0].isupper() else server.read(ROWS), name)


def get_message(function, *arguments, **keywords):
    with pytest.raises(TypeError) as caught:
        function(*arguments, **keywords)
    assert type(caught.value) is TypeError
    return str(caught.value)


def test_every_suggested_code_has_a_test_case():
    assert sorted(CODE) == sorted(CASES)


@pytest.mark.filterwarnings("ignore:1 bad record was skipped")
@pytest.mark.parametrize("name", CASES)
@pytest.mark.long
def test_code_in_keyword_hint_gives_expected_result(inline_server, tmp_path, monkeypatch, name):
    for module in ("pandas", "pyarrow", "openpyxl", "sqlalchemy"):
        pytest.importorskip(module)
    program, expected, csv = CASES[name]
    monkeypatch.chdir(tmp_path)
    Path("data.csv").write_text(csv, encoding="cp1252")
    scope = {
        **{public: getattr(map_reduce, public) for public in map_reduce.__all__},
        "functools": functools,
        "random": random,
        "Path": Path,
        "close": close,
        "FIRST": FIRST,
        "server": inline_server,
        "data": ROWS,
        "rows": inline_server.read(ROWS),
        "other": inline_server.read([{"id": 9, "city": "Rome"}]),
        "function": lambda value, factor=1: value * factor,
    }
    assert eval(program.format(CODE[name]), scope) == expected


def test_each_keyword_of_the_table_gets_its_hint(inline_server):
    for (functions, names), hint in KEYWORD_HINTS.items():
        for function_name in functions.split():
            function = find_function(inline_server, function_name)
            for name in {*names.split()} - {*inspect.signature(function).parameters}:
                assert get_message(function, **{name: 1}) == (
                    f"{function_name}() got an unexpected keyword argument {name!r}; {hint}"
                )


def test_each_unknown_keyword_gets_a_line_regardless_of_spelling():
    first, second = get_message(Csv, "a.csv", sep=";", header=True, inferSchema=True).splitlines()
    assert first.endswith("""'sep'; write Csv("data.csv", separator=";")""")
    assert second.endswith("""'inferSchema'; write Csv("data.csv", types="infer")""")


def test_keyword_without_a_hint_lists_the_arguments(read):
    message = get_message(read(ROWS).sort, revers=True)
    assert message.endswith("'revers' (did you mean 'reverse'?); it accepts key, reverse")


def test_table_lists_all_options():
    assert sorted([*CALL_LIMITS, *OTHER_OPTIONS]) == sorted(Options.__struct_fields__)


@pytest.mark.parametrize(
    ("function", "keyword", "program"),
    [
        ("server.map", "seed", "server.map(function, data, {})"),
        ("server.read", "seed", "{}.map(function)"),
        ("map", "seed", "{}.map(function)"),
        ("ServerInterface", "timeout_s", "{}.map(function)"),
        ("server.read", "retry", "server.read(data).{}"),
        ("map_values", "concurrency", "server.read(data).{}"),
    ],
)
def test_hint_for_an_option_names_a_call_that_takes_it(inline_server, function, keyword, program):
    message = get_message(find_function(inline_server, function), **{keyword: 7})
    code = message.partition("; write ")[2]
    scope = {"server": inline_server, "function": abs, "data": [-1], "Options": Options}
    assert f"{keyword}=7" in code
    assert list(eval(program.format(code), scope)) == [1]


def test_other_type_errors_keep_their_message(read):
    assert "missing 1 required positional argument: 'n'" in get_message(read(ROWS).limit)
    assert "multiple values" in get_message(read(ROWS).sort, "id", key="id")
    message = get_message(read(ROWS).write, len, commit=lambda receipts: sorted([], by=1))
    assert message == get_message(sorted, [], by=1)


def test_hints_do_not_hide_signatures_or_prevent_pickling():
    assert [*inspect.signature(Pipeline.sort).parameters] == ["self", "key", "reverse"]
    assert "slots" in inspect.signature(ServerInterface).parameters
    for value in (Csv("a.csv", separator=";"), Csv):
        assert pickle.loads(pickle.dumps(value)) == value
