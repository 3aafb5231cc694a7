"""The scanners only accept rows that Python parses identically, and are safe on any input."""

import json
import math
import random
import subprocess
import sys
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="there is no compiled part")


def group(cells):
    groups = compiled.ColumnGroups(bytes(range(16)), 0, False, None)
    groups.add(cells, 0, len(cells))
    return groups


def pairs_of(cells):
    groups = group(cells)
    return list(zip(*groups.rows(groups.keys(), 0, len(groups)), strict=True))


def scan_numbers(texts):
    data = "".join(f"k {text}\n" for text in texts).encode()
    return compiled.scan_lines((0, 1), 1, True, b"", data, 0)[0]


@pytest.mark.long
def test_float_parsing_matches_python():
    chance = random.Random(1)
    texts = ["9007199254740993.0", "9007199254740995.00", "4503599627370497.5", "5e-324", "-0e9"]
    for _ in range(30_000):
        digits = str(chance.randrange(10 ** chance.randint(1, 21)))
        point = chance.randint(0, len(digits))
        exponent = chance.choice(["", "", f"e{chance.randint(-30, 30)}"])
        texts.append(f"{chance.choice(['', '-', '+'])}{digits[:point]}.{digits[point:]}{exponent}")
    found = [repr(value) for _, value in pairs_of(scan_numbers(texts))]
    assert found == [repr(float(text)) for text in texts]


@given(
    st.lists(st.tuples(st.integers(-(2**53), 2**53), st.integers(0, 50)), min_size=1),
    st.sampled_from([-1074, -1050, -60, 0, 880, 910]),
    st.lists(st.integers(1 - 2**63, 2**63 - 1)),
)
def test_totals_are_exact(floats, scale, ints):
    numbers = [math.ldexp(digits, scale + exponent) for digits, exponent in floats] + ints
    [total] = group(scan_numbers(map(repr, numbers))).totals()
    if type(total) is tuple:
        assert total[0] == len(numbers)
        total = [total[1], *total[2]]
    assert sum(map(Fraction, total)) == sum(map(Fraction, numbers))


def test_values_are_returned_unsummed_if_sum_overflows():
    assert group(scan_numbers(["1e308", "1e308", "-1e308"])).totals() == [[1e308, 1e308, -1e308]]


def damage(chance, text):
    for _ in range(chance.randint(0, 2)):
        at = chance.randrange(len(text) + 1)
        inserted = chance.choice(["", *'{}[]",:\\u0-1.eE \t\r\0\x7fdtn/é'])
        text = text[:at] + inserted + text[at + chance.randint(0, 2) :]
    return text


@pytest.mark.long
def test_accepted_json_line_gives_same_fields_as_json_module():
    chance, taken = random.Random(1), 0
    lines = [
        '{"a":[1,-2.5e+3,{"k":null},[]],"k":"\\ud83d\\ude00\\u00e9\\n\\"","v":-0,"b":{}}',
        '{"v": true, "k": 10.25E1, "\\u0076": "a text that is longer than sixteen bytes"}',
    ]
    for _ in range(30_000):
        line = damage(chance, chance.choice(lines))
        cells, end = compiled.scan_json((b"k", b"v"), 1, False, line.encode(), 0)
        if end:
            row, taken = json.loads(line), taken + 1
            assert repr(pairs_of(cells)) == repr([(row["k"], row["v"])]), line
    assert 10_000 < taken < 25_000


def test_deeply_nested_json_falls_back_to_python():
    line = b'{"k":1,"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}"
    assert compiled.scan_json((b"k",), 1, False, line, 0)[1] == 0


def test_scanner_splits_on_whitespace_like_str_split_or_falls_back():
    for code in [*range(10), *range(11, 0x3100), 0xFEFF, 0x1F600]:
        line = f"a{chr(code)}b c"
        cells, end = compiled.scan_lines((1,), 1, False, b"", line.encode(), 0)
        assert pairs_of(cells) == [(line.split()[1], 1)] if end else chr(code).isspace()


@pytest.mark.parametrize(
    "column",
    [
        (0, 8, True, 0, 9, 0, b"", bytes(15), b""),
        (0, 8, True, 0, 9, 1, b"", bytes(16), b""),
        (0, 8, True, 0, 9, -1, b"", bytes(16), b""),
        (0, 3, True, 0, 9, 0, b"", bytes(16), b""),
        (1, 2, True, 0, 9, 0, b"", bytes(16), b""),
        (2, 4, True, 0, 9, 0, b"", bytes(8), b""),
        (0, 1, True, 0, 9, 7, b"\xff", bytes(16), b""),
        (2, 4, True, 0, 1, 0, b"", bytes(11), b"", bytes(2), 1),
        (2, 4, True, 0, 1, 0, b"", bytes(12), b"", bytes(3), 2),
        (2, 4, True, 0, 1, 0, b"", bytes(12), b"", bytes(6), 3),
        (0, 4, True, 0, 1, 0, b"", bytes(12), b"", bytes(2), 1),
    ],
)
def test_inconsistent_arrow_buffers_are_rejected(column):
    with pytest.raises(ValueError, match="do not fit"):
        compiled.scan_arrow(((*column, b"", 0)[:11],), 1, False, 2, 0)


def test_a_failing_allocation_raises_memory_error():
    pytest.importorskip("_testcapi")
    program = """if True:
        import _testcapi
        from map_reduce.util.native import compiled

        data = "".join(f"key {n % 3},{n}.5,text {n}\\n" for n in range(99)).encode()

        def work():
            groups = compiled.ColumnGroups(bytes(16), 2, False, None)
            for places, is_number in (((0, 0, 1), True), ((2, 0, 2), False)):
                cells, _ = compiled.scan_csv(places, 2, is_number, b",", 1, 0, 3, (), data, 0)
                groups.add(cells, 0, 9 + 90 * is_number)
            rows = groups.rows(groups.keys(), 0, 200)
            return rows, groups.totals(), groups.best(2, True), groups.distinct()

        expected, failures = work(), 0
        for number in range(900):
            _testcapi.set_nomemory(number, number + 1)
            try:
                found = work()
            except MemoryError:
                found = None
            _testcapi.remove_mem_hooks()
            assert found in (None, expected)
            failures += found is None
        assert failures > 20 and found
    """
    subprocess.run([sys.executable, "-c", program], check=True)
