"""The protocols use mrjob's line formats, so that both libraries can read each other's files."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.mrjob import protocol as protocols

PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(-1e9, 1e9) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.parametrize(
    ("name", "key", "value", "line"),
    [
        ("JSONProtocol", "é\t", (1, None), b'"\\u00e9\\t"\t[1, null]'),
        ("JSONValueProtocol", "a", {"b": 1.5}, b'{"b": 1.5}'),
        ("PickleValueProtocol", "a", None, b"\\x80\\x04N."),
        ("ReprProtocol", (1, "é"), b"\xff", "(1, 'é')\tb'\\xff'".encode()),
        ("ReprValueProtocol", None, {2}, b"{2}"),
        ("RawProtocol", "a", "b", b"a\tb"),
        ("RawProtocol", None, "b", b"b"),
        ("RawProtocol", "a", None, b"a"),
        ("RawValueProtocol", 1, "é", "é".encode()),
        ("BytesProtocol", b"a", b"\xff", b"a\t\xff"),
        ("BytesValueProtocol", None, b"\xff", b"\xff"),
    ],
)
def test_protocols_write_mrjob_line_format(name, key, value, line):
    assert getattr(protocols, name)().write(key, value) == line


@pytest.mark.parametrize(
    ("name", "line", "pair"),
    [
        ("JSONProtocol", b'"a"\t[1, null]', ("a", [1, None])),
        ("JSONValueProtocol", b"1", (None, 1)),
        ("RawProtocol", b"a\tb\tc", ("a", "b\tc")),
        ("RawProtocol", b"a", ("a", None)),
        ("RawValueProtocol", b"a\xe9", (None, "aé")),
        ("BytesProtocol", b"a", (b"a", None)),
    ],
)
def test_protocols_read_mrjob_line_format(name, line, pair):
    assert getattr(protocols, name)().read(line) == pair


@pytest.mark.long
@pytest.mark.parametrize("name", ["JSONProtocol", "PickleProtocol", "ReprProtocol"])
@given(pairs=st.lists(st.tuples(PLAIN, PLAIN), max_size=3))
def test_written_pairs_are_read_back(name, pairs):
    protocol = getattr(protocols, name)()
    lines = [protocol.write(*pair) for pair in pairs]
    assert not any(b"\n" in line for line in lines)
    assert [protocol.read(line) for line in lines] == pairs


@given(value=PLAIN | st.floats() | st.text(st.characters(categories=("Cs", "Ll"))))
def test_json_protocol_matches_standard_library(value):
    protocol = protocols.JSONValueProtocol()
    line = json.dumps(value).encode()
    assert protocol.write(None, value) == line
    assert repr(protocol.read(line)[1]) == repr(json.loads(line))


def test_a_line_without_a_tab_is_reported():
    with pytest.raises(ValueError, match="a key, a tab and a value, got b'abc'"):
        protocols.JSONProtocol().read(b"abc")
