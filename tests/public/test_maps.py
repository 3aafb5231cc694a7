"""Unit tests for the built-in map functions. ``tests/integration`` uses them in jobs."""

from __future__ import annotations

import pickle
import re

import pytest

import map_reduce
from map_reduce import Job, maps, reducers
from map_reduce.cli.functions import load_function, load_functions
from map_reduce.errors import FunctionError
from map_reduce.pickling import dumps

LOG = '192.0.2.4 - - [14/Mar/2026:06:00:12 +0000] "GET /books HTTP/1.1" 200 5120'
ROW = {"city": "Rome", "amount": "2.5"}


def spelt(parameter):
    """Return a parameter id that is the same in every process."""
    return getattr(parameter, "__name__", ascii(parameter))


def test_every_exported_map_is_documented():
    assert map_reduce.maps is maps
    for name in maps.__all__:
        assert name in maps.__doc__
        assert getattr(maps, name).__doc__


@pytest.mark.parametrize(
    ("function", "record", "pairs"),
    [
        (maps.words, "An  end,\tan\x1cend", [("An", 1), ("end,", 1), ("an", 1), ("end", 1)]),
        (maps.words, "a\0b\x85\ud83d\u2028é\u3000", [("a\0b", 1), ("\ud83d", 1), ("é", 1)]),
        (maps.words, " ", []),
        (maps.lower_words, "The ÉND the", [("the", 1), ("énd", 1), ("the", 1)]),
        (maps.lines, "The end ", [("The end ", 1)]),
        (maps.lines, 3, [(3, 1)]),
        (maps.matches("err(or|s)"), "two errs", [("two errs", 1)]),
        (maps.matches("err(or|s)"), "an Error", []),
        (maps.matches(re.compile("ERR", re.I)), "an Error", [("an Error", 1)]),
        (maps.fields(7), LOG, [("/books", 1)]),
        (maps.fields(-1), LOG, [("5120", 1)]),
        (maps.fields([7, 9]), LOG, [(("/books", "200"), 1)]),
        (maps.fields([7]), LOG, [(("/books",), 1)]),
        (maps.fields(7, number=10), LOG, [("/books", 5120)]),
        (maps.fields(7, value=10), LOG, [("/books", "5120")]),
        (maps.fields(2, ";"), "a;;b", [("", 1)]),
        (maps.fields(2, ", "), "a, b,c", [("b,c", 1)]),
        (maps.fields(1, "\t"), " ", [(" ", 1)]),
        (maps.fields(2), "", []),
        (maps.fields(2), " \t", []),
        (maps.fields(2, "\t"), "", []),
        (maps.fields("city"), ROW, [("Rome", 1)]),
        (maps.fields("city", number="amount"), ROW, [("Rome", 2.5)]),
        (maps.fields("n", number="n"), {"n": 1 << 60}, [(1 << 60, 1 << 60)]),
        (maps.fields(2), ["Rome", "2.5"], [("2.5", 1)]),
    ],
    ids=spelt,
)  # fmt: skip
def test_direct_call_returns_expected_pairs(function, record, pairs):
    got = function(0, record)
    assert got == pairs
    assert list(map(repr, got)) == list(map(repr, pairs))


@pytest.mark.parametrize(
    ("function", "record", "says"),
    [
        (maps.fields(7), "a b", r"maps.fields\(7\): the line ends after field 2"),
        (maps.fields(-3), "a b", "the line ends after field 2"),
        (maps.fields(3), ["a"], "the row ends after field 1"),
        (maps.fields(1, number=2), "a -", "field 2 is not a number: '-'"),
        (maps.fields("n", number="n"), {"n": []}, r"field 'n' is not a number: \[\]"),
        (maps.fields("ctiy"), ROW, r"no field 'ctiy' \(did you mean 'city'\?\)"),
        (maps.fields("x"), ROW, "no field 'x'; it has 'city', 'amount'"),
        (maps.fields(1), ROW, "no field 1; it has 'city', 'amount'"),
        (maps.fields("city"), "Rome 2", "use numbers"),
        (maps.fields(1), 7, "only text and rows"),
        (maps.words, ROW, r"not values of type dict; .* maps.fields\('city'\)"),
        (maps.lower_words, b"a", "not values of type bytes"),
        (maps.matches("a"), None, "not values of type NoneType"),
    ],
    ids=spelt,
)
def test_unsuitable_record_raises_clear_error(function, record, says):
    with pytest.raises((TypeError, ValueError), match=says):
        function(0, record)


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda: maps.matches("a("), r"not a regular expression: missing \), .* at position 1"),
        (lambda: maps.matches(b"a"), "the pattern must be a string"),
        (lambda: maps.matches(re.compile(b"a")), "the pattern must be a string"),
        (lambda: maps.fields(0), "counted from 1"),
        (lambda: maps.fields(1, 7), r"pass a list, as in fields\(\[1, 7\]\)"),
        (lambda: maps.fields(1, ""), "the separator must be a string"),
        (lambda: maps.fields([]), "name a field"),
        (lambda: maps.fields(1.0), "a number or a name, got 1.0"),
        (lambda: maps.fields([1, None]), "a number or a name, got None"),
        (lambda: maps.fields(1, value=0), "counted from 1"),
        (lambda: maps.fields(1, value=2, number=2), "not both"),
    ],
)
def test_invalid_arguments_are_rejected_immediately(make, says):
    with pytest.raises(FunctionError, match=says):
        make()


@pytest.mark.parametrize(
    "function",
    [maps.words, maps.lines, maps.matches(re.compile("b", re.I)), maps.fields([2, 1], " ")],
    ids=spelt,
)
def test_maps_are_picklable_and_provide_job_name(function):
    came = pickle.loads(dumps((function,)))[0]
    assert came(0, "a B") == function(0, "a B") != []
    job = Job(function, reducers.count)
    assert job.name == repr(function).removeprefix("maps.") or f"<function {job.name} at" in repr(
        function
    )


def test_cli_loads_builtin_maps_by_name():
    assert load_function("words", "map") is maps.words
    assert load_function("fields(2, '\\t', number=3)", "map")(0, "a\tb\t7") == [("b", 7)]
    assert load_function("fields(['b', 'a'])", "map")(0, {"a": 1, "b": 2}) == [((2, 1), 1)]


@pytest.mark.parametrize("text", [r'matches("\bb:c\b")', r"matches( pattern = '\bb:c\b')"])
def test_backslashes_in_cli_regex_are_preserved(text):
    function = load_function(text, "map")
    assert [bool(function(0, line)) for line in ("a b:c d", "ab:cd")] == [True, False]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("wrods", r"did you mean 'words'\?"),
        ("fields", r"did you mean 'fields\(7\)'\?"),
        ("feilds(3)", r"did you mean 'fields\(7\)'\?"),
        ("sum", "a built-in function: words, lower_words"),
        ("fields(city)", r"strings in quotes, as in fields\(7\)"),
        ("matches(a:b)", r"strings in quotes, as in matches\('error'\)"),
        ("fields(7", "write FILE.py:NAME or MODULE:NAME"),
        ("words()", "write FILE.py:NAME or MODULE:NAME"),
        ("fields(7, valu=3)", "unexpected keyword argument 'valu'"),
        ("fields(__import__('os'))", "strings in quotes"),
        ("fields(*[1])", "strings in quotes"),
        ("matches('a(')", "not a regular expression"),
    ],
)
def test_typos_in_map_name_get_a_hint(text, says):
    with pytest.raises(FunctionError, match=says):
        load_function(text, "map")


def test_function_name_is_rejected_if_both_builtin_and_user_defined(tmp_path):
    """A user who omits the file name must not silently get the built-in function."""
    path = tmp_path / "own_words.py"
    path.write_text("def words(at, line):\n    return []\ndef total(key, values):\n    return 1\n")
    with pytest.raises(FunctionError, match=r"write FILE.py:NAME .*own_words.py:words for"):
        load_functions({"map": "words", "reduce": f"{path}:total"})
    own = load_functions({"map": f"{path}:words", "reduce": f"{path}:total"})["map"]
    assert own(0, "a b") == []
    ready = load_functions({"map": "map_reduce.maps:words", "reduce": f"{path}:total"})["map"]
    assert ready is maps.words
    assert load_functions({"map": "lines", "reduce": f"{path}:total"})["map"] is maps.lines
