"""The C CSV parser returns the same rows as the csv module, or falls back to Python."""

from __future__ import annotations

import csv
import io
import random
import subprocess
import sys
import tracemalloc
import warnings
from typing import Any

import pytest
from msgspec.structs import replace

from map_reduce.errors import InputError
from map_reduce.messages.splits import Rows, TextFormat
from map_reduce.readers import frames
from map_reduce.readers.csv import batches as csv_batches
from map_reduce.readers.kinds import get_record_kind
from map_reduce.readers.text.lines import Lines
from map_reduce.util import native

loops: Any = native.compiled
pytestmark = pytest.mark.skipif(loops is None, reason="installed without the compiled part")

NAMES = ("x", "y", "z")
CHARACTERS = ["a", "a", "b", " ", '"', ",", ";", "\t", "é", "漢", "😀", "\\", "\x1a", "x" * 11]
DAMAGE = [b'"', b'""', b"\r", b"\n", b"\r\n", b"\0", b"\xff", b"\xc3", b"\x81", b"\xef\xbb\xbf"]


def parser_of(columns=NAMES, separator=",", *, quoted=True, named=True, encoding="utf-8"):
    return loops.CsvParser(separator, quoted, encoding, columns, named, (columns,))


def random_cell(draw, separator):
    text = "".join(draw.choices(CHARACTERS, k=draw.choice([0, 1, 1, 2, 3, 8])))
    if draw.random() < 0.4:
        return '"' + text.replace('"', '""') + '"'
    return text.replace(separator[0], "").lstrip(' "')


def hostile_text(draw, separator, width, encoding):
    """Generate CSV in which a random fraction of the rows is malformed."""
    share = draw.choice([0, 0.02, 0.1, 0.6])
    lines = []
    for _ in range(draw.randint(0, 40)):
        cells = [random_cell(draw, separator) for _ in range(width)]
        if draw.random() < share:
            header = [*NAMES[:width]]
            swallowed = f'"a{separator}b\nc{separator}d{separator}e\nf{separator}g"'
            no_records = [header, ["X", *header[1:]], [], [""] * width, ['""'] * width]
            other_widths = [cells[1:], [*cells, ""], [*cells, "a"]]
            several_lines = [['"a\nb"', *cells[1:]], [swallowed, *cells[1:]]]
            cells = draw.choice(no_records + other_widths + several_lines)
        line = separator.join(cells).encode(encoding, "replace")
        if draw.random() < share:
            at = draw.choice([0, len(line), draw.randint(0, len(line))])
            line = line[:at] + draw.choice(DAMAGE) + line[at:]
        lines.append(line + draw.choice([b"\n", b"\r\n"]))
    return b"".join(lines)[: draw.choice([None, None, -1, -2])]


def outcome_of(data, format, piece_bytes, keep_bad):
    """Parse the data in chunks, and return the numbered rows and warnings, or the error."""
    pieces = [
        (data[at : at + piece_bytes], min(len(data), at + piece_bytes))
        for at in range(0, len(data), piece_bytes)
    ]
    lines = Lines("a.csv", format, keep_bad=keep_bad)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            batches = [*get_record_kind(format).read(lines, pieces, 7)]
        except InputError as error:
            return type(error), str(error)
    progress = [0, *(bytes_in for _, _, bytes_in in batches), len(data)]
    assert progress == sorted(progress)
    rows = [pair for numbers, rows, _ in batches for pair in zip(numbers, rows, strict=True)]
    return repr(rows), [str(warning.message) for warning in caught]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_c_parser_matches_python_in_rows_warnings_and_errors(monkeypatch, seed):
    draw = random.Random(seed)
    for _ in range(150):
        separator = draw.choice([",", ",", ";", "\t", " ", ", ", "  ", "a", "§"])
        encoding = draw.choice(["utf-8", "utf-8", "utf-8", "cp1252", "latin-1", "ascii"])
        width, named = draw.randint(1, 3), draw.random() < 0.7
        columns = NAMES[:width] if named or draw.random() < 0.5 else ()
        header = ("X", *columns[1:]) if named and draw.random() < 0.5 else ()
        rows = Rows("csv", separator, columns, named, quoted=draw.random() < 0.8, header=header)
        if draw.random() < 0.4:
            rows = replace(rows, unread=tuple(draw.sample(NAMES, draw.randint(1, 3))))
        format = TextFormat(encoding, draw.choice(["strict", "strict", "replace"]), rows=rows)
        data = hostile_text(draw, separator, width, encoding)
        case = data, format, draw.choice([5, 60, 10_000]), draw.random() < 0.7
        monkeypatch.setattr(csv_batches, "BATCH_LINES", draw.choice([1, 3, 512]))
        monkeypatch.setattr(csv_batches, "UNUSUAL_BYTES_MIN", draw.choice([0, 1, 256]))
        found = outcome_of(*case)
        with monkeypatch.context() as patch:
            patch.setattr(csv_batches, "compiled", None)
            assert found == outcome_of(*case), case


@pytest.mark.parametrize("separator", [",", "\t", " ", ", "])
@pytest.mark.parametrize("quoted", [True, False])
@pytest.mark.sampled
def test_every_accepted_row_matches_csv_module(separator, quoted):
    draw = random.Random(separator)
    parser = parser_of((), separator, quoted=quoted, named=False)
    signs = [*'aa""" \r\n\0é', separator, separator, "a" * 15]
    taken = 0
    for _ in range(5000):
        text = "".join(draw.choices(signs, k=draw.randint(0, 10)))
        rows, end = parser.parse(text.encode(), 0, 100)
        reader = csv.reader(
            io.StringIO(text.encode()[:end].decode(), newline=""),
            delimiter=separator[0],
            skipinitialspace=len(separator) > 1,
            quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
            strict=True,
        )
        assert (rows, len(rows)) == ([*reader], reader.line_num), text
        taken += len(rows)
    assert taken > 1000


@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.sampled
def test_parser_accepts_all_single_line_rows_written_by_csv_module(quoting, line_end):
    draw = random.Random(0)
    table = [
        [str(number), *("".join(draw.choices(CHARACTERS, k=draw.randint(0, 5))) for _ in "yz")]
        for number in range(10_000)
    ]
    text = io.StringIO()
    csv.writer(text, quoting=quoting, lineterminator=line_end).writerows(table)
    data = text.getvalue().encode()
    expected = [dict(zip(NAMES, row, strict=True)) for row in table]
    assert parser_of().parse(data, 0, len(table)) == (expected, len(data))


def test_rows_share_repeated_strings_but_are_independent_dicts():
    parser, data = parser_of(), "Zürich,Oslo,1\n".encode() * 9
    (first, second), end = parser.parse(data, 0, 2)
    assert first["x"] is second["x"]
    first["w"] = first.pop("x")
    assert parser.parse(data, end, 1)[0] == [second] == [{"x": "Zürich", "y": "Oslo", "z": "1"}]


def test_strings_differing_in_one_byte_or_length_are_not_confused():
    texts = ["a" * at + last + "a" * rest for at in range(26) for rest in range(9) for last in "ab"]
    rows, _ = parser_of(("x",), named=False).parse("\n".join(texts * 2).encode(), 0, 1000)
    assert rows == [[text] for text in texts * 2]


def test_invalid_arguments_are_rejected():
    for start in (-1, 3):
        with pytest.raises(ValueError, match="not within"):
            parser_of().parse(b"a\n", start, 1)
    for separator in ("", '"', "\n", "é", "  ", ",,"):
        with pytest.raises(ValueError, match="separator"):
            parser_of(separator=separator)
    with pytest.raises(TypeError):
        parser_of(("x", 1))
    with pytest.raises(TypeError):
        loops.rows_of(("x",), ([1],))
    for names, columns in ((NAMES, ((1,),)), (("x", "y"), ((1,), (1, 2)))):
        with pytest.raises(ValueError, match="equal length"):
            loops.rows_of(names, columns)


@pytest.mark.parametrize("names", [[], ["x"], ["x", 1, ("a", "b")], ["x", "y", "x"]])
def test_rows_built_from_columns_match_python_implementation(monkeypatch, names):
    columns = [[at, None, [at], str(at)] for at in range(len(names))]
    found = frames.rows_of(names, columns)
    monkeypatch.setattr(frames, "compiled", None)
    assert repr(found) == repr(frames.rows_of(names, columns))


def test_parser_leaks_no_memory():
    def work():
        for number in range(300):
            plain = f'{number},"a""é",{"long" * 9}\n'.encode() * 5
            for last in (b"x,y,z\n", b"ab,cd,\xff\n", b"ab,cd\n"):
                assert len(parser_of(named=bool(number % 2)).parse(plain + last, 0, 9)[0]) == 5
            loops.rows_of(("x", str(number)), ((number, []), ([], str(number))))

    work()
    tracemalloc.start()
    try:
        work()
        before, _ = tracemalloc.get_traced_memory()
        work()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert after - before < 10_000


def test_parser_survives_failure_of_any_allocation():
    pytest.importorskip("_testcapi")
    program = """if True:
        import _testcapi
        from map_reduce.util.native import compiled

        names, data = tuple("uvwxyz"), 'ab,"c""d",éé,1,2,3\\n'.encode() * 3

        def work():
            return (
                compiled.CsvParser(",", True, "utf-8", names, True, (names,)).parse(data, 0, 9),
                compiled.CsvParser(",", True, "cp1252", (), False, ()).parse(data, 0, 9),
                compiled.rows_of(names, ((1, 2),) * 6),
            )

        expected, failures = work(), 0
        for number in range(150):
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
