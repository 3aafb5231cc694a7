"""CSV rows and quotes, compared with Python's csv module and with exact values."""

import csv
import io
import random
import sys
from functools import partial
from itertools import accumulate, product

import pytest
from direct_reading import (
    NO_WARNINGS,
    chunked,
    format_of,
    parse,
    parse_values,
    raises,
)

from map_reduce.errors import InputEncodingError
from map_reduce.readers.csv import batches, header
from map_reduce.readers.csv import rows as csv_rows
from map_reduce.readers.csv.quotes import QuotedFields
from map_reduce.readers.kinds import detect_format, get_record_kind
from map_reduce.readers.text import line_endings
from map_reduce.readers.text.lines import Lines, Undecodable
from map_reduce.readers.unique_names import column_letter, deduplicate_explicit_header, name_columns

pytestmark = NO_WARNINGS

csv_format = partial(format_of, "csv", separator=",")
CSV = csv_format()


@pytest.fixture(params=["default", "python"])
def parser(request, monkeypatch):
    """Use each parser, with batches so small that short files have several."""
    monkeypatch.setattr(batches, "BATCH_LINES", 3)
    monkeypatch.setattr(batches, "UNUSUAL_BYTES_MIN", 2)
    if request.param == "python":
        monkeypatch.setattr(batches, "compiled", None)


def test_written_rows_are_read_back_with_their_line_numbers(parser):
    rng = random.Random(1)
    cells = ["x", "é", "", "1", "2", "3", 'q"q', "s;s", "m\nm", '\n"\n\n"\nz']
    limit = csv.field_size_limit()
    for _ in range(50):
        file = io.StringIO()
        writer = csv.writer(file, delimiter=";", lineterminator=rng.choice(["\n", "\r\n"]))
        writer.writerow("abc")
        expected = []
        for number in range(10):
            file.write(rng.choice([""] * 12 + ["\n", ";;\n", "\ufeffa;b;c\n", " \x1a\n"]))
            row = [str(number), *rng.choices(cells, k=2)]
            expected.append((file.getvalue().count("\n"), dict(zip("abc", row, strict=True))))
            writer.writerow(row)
        format = csv_format(rng.choice(["utf-8", "utf-8", "utf-16-le"]), separator=";")
        assert (
            parse(file.getvalue().rstrip(), format, rng.choice([1, 9, 30, 999]), is_sample=True)
            == expected
        )
    assert csv.field_size_limit() == limit


def test_irregular_rows_are_padded_trimmed_or_skipped(parser):
    for text, options, expected in [
        (
            "a,b,c\n1,2\n1,2,3,,\n",
            {"confirmed": ("pad_rows",)},
            [{"a": "1", "b": "2", "c": ""}, {"a": "1", "b": "2", "c": "3"}],
        ),
        ('a\n""\n\na\n \n', {}, [{"a": ""}, {"a": "a"}, {"a": " "}]),
        ("a,a\n1,2\na,a\n", {}, [{"a": "1", "a.1": "2"}]),
        ("1,2\n\n3\n,\n4,5,6\n", {"named": False}, [["1", "2"], ["3"], ["4", "5", "6"]]),
        ("1,2\n,\n", {"named": False}, [["1", "2"]]),
        ('a,b\n"1,2"\n', {"quoted": False}, [{"a": '"1', "b": '2"'}]),
        ('a, b\n1, "2,3"\n', {}, [{"a": "1", "b": "2,3"}]),
        ('a,b\n"1" ,"2" \n', {}, [{"a": "1 ", "b": "2 "}]),
        ("a,b\r1,2\r3,4\r", {}, [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]),
        ("a§b\n1§2\n", {"separator": "§"}, [{"a": "1", "b": "2"}]),
        ("a|b\nポ|2\n", {"separator": "|", "encoding": "shift_jis"}, [{"a": "ポ", "b": "2"}]),
        ("0,1\n2,3\n", {"columns": ("0", "1")}, [{"0": "2", "1": "3"}]),
    ]:
        assert parse_values(text, csv_format(**options)) == expected, text


def test_unread_columns_are_omitted_but_one_remains(parser):
    for width in (3, csv_rows.COLUMNS_IN_CODE_MAX + 1):
        row = {f"c{at}": str(at) for at in range(width)}
        names = (*row,)
        text = f"{','.join(row)}\n{','.join(row.values())}\n{','.join(row.values())},x\n"
        for unread, kept in [((), names), (names[:1], names[1:]), (names, names[:1])]:
            good, bad = parse_values(text, csv_format(unread=unread), keep_bad=True)
            assert good == {name: row[name] for name in kept}
            assert type(bad) is Undecodable


def test_bad_row_does_not_affect_its_neighbours(parser):
    for bad, reason in [
        (b"1,2,3", "than the 2 expected"),
        (b"note", "a comment"),
        (b'"1"x,2', "text follows"),
        (b'"1\\"x",2', "backslash"),
        (b"1\r2,3", "not a valid CSV row"),
        (b'1\r2,"3\n4"', "not a valid CSV row"),
        (b'1,"2\n\xff"', "not utf-8"),
        (b'\xff,"2\n3"', "not utf-8"),
    ]:
        for size in (1, 99):
            data = b"a,b\n0,0\n" + bad + b'\n\xef\xbb\xbf"8\n8",9\n'
            first, (number, record), last = parse(
                data, csv_format(any_spelling=True), size, keep_bad=True
            )
            assert first[1]["A"] == "0"
            assert number == 2
            assert reason in record.reason
            assert "on_bad_record" not in record.reason
            assert last == (3 + bad.count(b"\n"), {"a": "8\n8", "b": "9"})


def test_column_count_error_gives_the_matching_hint(parser):
    for (text, *parts), size in product(
        [
            ("1,2,3\n", "line 2 of f, '1,2,3'", "header=['row', 'a', 'b'], skip_lines=1"),
            ("1,2,3,4\n", "(a, b). If this line names", "skip_lines=1)", "--skip-lines 1."),
            ("1,2\n\n1,2,3\n", "line 4", "needs quotes", "on_bad_record", "skip_lines=3"),
            ("\n" * 100 + "1,2,3\n", "needs quotes"),
            ('"1,2\n3,4\n5,6"\n', "Quotes join it"),
            ('1,2\n3,"4\n5\n', "line 3 of f", "does not end: '3,\"4'"),
        ],
        [4, 999],
    ):
        with raises(*parts):
            parse("a,b\n" + text, CSV, size, is_sample=True)
    with raises("It has 3. header="):
        parse("1,2,3\n", csv_format(columns=("a", "b"), has_given_names=True))


@pytest.mark.parametrize(("limit", "value"), [("ROW_LINES_MAX", 5), ("ROW_BYTES_MAX", 20)])
def test_size_limit_applies_to_each_row(monkeypatch, limit, value):
    monkeypatch.setattr(csv_rows, limit, value)
    assert len(parse("a,b\n" + '1,"xx\nxx\nxx"\n' * 9, CSV, 3)) == 9
    for line in ("xxx\n", 'x""\n'):
        with raises("line 2", "does not end within"):
            parse('a,b\n1,"' + line * 20 + '"\n', CSV, 3)
    assert get_record_kind(CSV).skip(iter([b"xxx\n"] * 9), CSV, True) == (sys.maxsize, 6)


def test_row_alignment_limits_each_row(monkeypatch):
    monkeypatch.setattr(csv_rows, "ROW_BYTES_MAX", 20)
    align = partial(get_record_kind(CSV).whole, Lines("f", CSV))
    data = b'1,"x\nx"\n' * 9
    assert [*align(chunked(data, 1))] == chunked(data, 8)
    with raises("does not end within"):
        list(align(chunked(b'"' + b"x\n" * 20, 2)))


@pytest.mark.parametrize("separator", [";", "; "])
def test_quote_tracking_agrees_with_csv_module(monkeypatch, separator):
    monkeypatch.setattr(line_endings, "BACKWARDS_BYTES_MIN", 2)
    rng = random.Random(2)
    format = csv_format(separator=separator)
    fields = QuotedFields(format)
    kind = get_record_kind(format)
    for _, was_open in product(range(100), [False, True]):
        texts = ["".join(rng.choices('""; a', k=rng.randrange(5))) + "\n" for _ in range(6)]
        reader = csv.reader(
            ['"x' * was_open + texts[0], *texts[1:], "end"],
            delimiter=";",
            skipinitialspace=len(separator) > 1,
        )
        ends = [reader.line_num for _ in reader][:-1]
        lines = [text.encode() for text in texts]
        offsets = [*accumulate(map(len, lines), initial=0)]
        data = b"".join(lines)
        assert kind.ends_open(reversed(lines), format)[was_open] == (6 not in ends)
        assert fields.last_row_end(data + b'"', was_open) == (
            offsets[max(ends, default=0)],
            6 not in ends,
        )
        first = min(ends, default=6) if was_open else 0
        assert kind.skip(iter(lines), format, was_open) == (offsets[first], first)
        if not was_open:
            blocks = [block for block, _ in kind.whole(Lines("f", format), chunked(data, 7))]
            assert b"".join(blocks) == data
            assert {*accumulate(map(len, blocks))} <= {offsets[end] for end in (*ends, 6)}


def test_escapes_are_decoded_only_in_quoted_fields():
    text = 'a;b\n"x\\"\n\n\\"y\\\\";c:\\\\d\n1\\\\;"\\n\\""\n'
    format = format_of("csv", escape="\\")
    assert not get_record_kind(format).is_splittable
    for size, separator in product([1, 99], [";", "; "]):
        assert parse_values(text.replace(";", separator), format, size) == [
            {"a": 'x"\n\n"y\\', "b": "c:\\\\d"},
            {"a": "1\\\\", "b": '\\n"'},
        ]
    assert parse_values('a\n"\\""\n', csv_format(escape="\\", quoted=False)) == [{"a": '"\\""'}]
    for encoding, escape in [("shift_jis", "\\"), ("utf-16-le", "\\"), ("utf-7", "")]:
        with raises("cannot be read", kind=InputEncodingError):
            parse(text, csv_format(encoding, escape=escape))


def test_suspicious_rows_raise_except_in_samples(parser):
    for text, format, message in [
        ("a,b\n0,0\n" + '1,"x\n2,y\n3,z"\n' * 2, CSV, "join lines 3 to 5"),
        ('a\n"x\n32"\n', CSV, "join lines 2 to 3"),
        ('a,b\n1,"x\ny"z\n', CSV, "join lines 2 to 3"),
        ("0,1\n2,3\n0,1\n0,1\n", CSV, "line 3 of 'f' equals"),
        ("a,b\na,x\ny,z\ny,z\na,b\n", CSV, "line 5 of 'f' equals"),
    ]:
        with raises(message):
            parse(text, format, 8, keep_bad=True)
        assert parse(text, format, is_sample=True, keep_bad=True)


def test_batches_report_progress_within_chunks(parser):
    lines = Lines("f", csv_format(named=False))
    found = csv_rows.CsvReader(lines).read(chunked(b"1,2\n" * 14, 28), 5)
    assert [(numbers[0], read) for numbers, _, read in found] == [
        (5, 12),
        (8, 24),
        (11, 28),
        (12, 40),
        (15, 52),
        (18, 56),
    ]


def test_field_can_exceed_the_csv_modules_limit(parser):
    cell = "x" * 140_000
    assert parse_values(f'a\n{cell}\n"{cell}\n"\n', CSV) == [{"a": cell}, {"a": cell + "\n"}]


def test_header_must_end_within_detection_sample(monkeypatch):
    monkeypatch.setattr(header, "DETECTION_BYTES", 8)
    monkeypatch.setattr(csv_rows, "DETECTION_BYTES", 8)
    with raises("8 lines without a row"):
        parse("\n" * 8, CSV)
    with raises("do not end within"):
        parse("abc,defg", CSV)
    assert parse("abc,def\n", CSV) == parse("abc,def", CSV) == parse("\n" * 7, CSV) == []
    assert (
        detect_format(b"a,b\n1,2\xe4", csv_format(guesses_encoding=True), "f")[0].encoding
        == "utf-8"
    )


def test_single_name_above_table_with_footnote_is_rejected():
    with raises("rows below have 2", "line 3 names", "skip_lines=2"):
        parse("Title\nmore\na,b\n1,2\nfootnote\n", format_of("csv"))


def test_generated_column_names_never_replace_written_names():
    for written, expected in [("x,x,x.1,x.2,x", "x,x.3,x.1,x.2,x.4"), (",A, b , ", "A.1,A,b,D")]:
        assert ",".join(name_columns(dict(enumerate(written.split(",")))).values()) == expected
    assert deduplicate_explicit_header("xyxx") == ("x.1", "y", "x.2", "x")
    assert [*map(column_letter, [0, 25, 26, 52, 701, 702])] == ["A", "Z", "AA", "BA", "ZZ", "AAA"]


def test_unterminated_row_after_long_row_is_reported_at_its_own_line():
    for size in range(1, 30):
        with raises("line 11 of f", "does not end: '2,"):
            parse('a,b\n1,"' + "x\n" * 8 + '"\n2,"y\n', CSV, size)


def test_skip_lines_is_suggested_only_for_wide_rows_near_the_top():
    for number, row, is_suggested in [
        (100, "1,2,3", True),
        (101, "1,2,3", False),
        (5, "note", False),
    ]:
        bad = parse_values("a,b\n" + "1,2\n" * (number - 1) + row, CSV, keep_bad=True)[-1]
        assert ("skip_lines" in bad.reason) == is_suggested


def test_normalized_text_no_longer_has_an_escape_character():
    format = csv_format(escape="\\")
    assert get_record_kind(format).unwrap_container(Lines("f", format), [])[0] == CSV


def test_title_can_have_up_to_99_rows():
    format = csv_format(guesses_title=True)
    assert parse("# note\n" * 99 + "a,b\n1,2\n", format) == [(100, {"a": "1", "b": "2"})]


def test_undecodable_last_line_can_close_a_quoted_field():
    [(number, bad)] = parse(b'a,b\n1,"x\n\xff"\n', CSV, 1, keep_bad=True)
    assert (number, bad.data) == (1, b'\xff"')


def test_stray_quotes_are_located_within_a_batch_and_punctuation_is_ignored():
    with raises("join lines 4 to 6"):
        parse('a,b\n\n0,0\n1,"x\n2,y\n3,z"\n', CSV)
    assert len(parse('a,b\n1,"x\ny,\nz,\nw"\n', CSV)) == 1
