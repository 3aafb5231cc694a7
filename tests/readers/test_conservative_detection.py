"""Layout detection prefers the plain interpretation, and never guesses from a single cell."""

from __future__ import annotations

import json
import zipfile

import pytest
from reader_helpers import records, records_of

from map_reduce import Csv, JsonArray, JsonLines, maps, reducers
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputEncodingError, InputUnreadableError
from map_reduce.readers.detection.contents import detect_format_from_text
from map_reduce.testing import sequential
from map_reduce.testing.input_records import recognise_map
from map_reduce.util.written_numbers import EITHER, UNKNOWN

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

WEIGHTS = maps.fields("item", number="kg")


@pytest.fixture
def save(tmp_path):
    def save(text, name="a.csv"):
        (tmp_path / name).write_bytes(text.encode(errors="surrogateescape"))
        return tmp_path / name

    return save


def rows(path):
    return [row for _, row in records(Csv(path), path.parent)]


@pytest.mark.parametrize(
    "text",
    [
        "item, kg\nnut,NA\nbolt,1\nnail,2\n",
        "item, kg\nnut,n/a\nbolt,1\nnail,2\n",
        "item, kg\nnut,soon\nbolt,1\nnut,2\n",
        "Q1: item,Q2: kg\n\nnut,soon\nbolt,1\n",
        "# item, kg\nnut,?\nbolt,1\nnail,2\n",
        "item, kind\n\nnut,iron\n\nbolt,zinc\n\nnail,tin\n",
    ],
)
def test_plausible_first_row_is_used_as_header(save, text):
    assert [next(iter(row.values())) for row in rows(save(text))][:2] == ["nut", "bolt"]


@pytest.mark.parametrize(
    "above",
    [
        "item,shop\nnut,north\nbolt,south\n",
        "nail,east\nnut,1\nbolt,2\n\n",
        "item, shop\nnut,north\nbolt,south\n",
        "item,shop\n",
        "item, shop\n" + "nut, north\n" * 5,
    ],
)
def test_rows_with_too_few_columns_are_not_mistaken_for_title(save, above):
    with pytest.raises(InputUnreadableError, match="skip_lines="):
        rows(save(above + "nail,east,soon\n" + "pin,west,5\n" * 30))


@pytest.mark.parametrize(
    "above",
    [
        "nail,shop\nnut,north\n\n",
        "item,kg\nnut,1\nbolt,2\n\n",
        "tag,n\n#nut,1\n#bolt,2\n#pin,3\n\n",
    ],
)
def test_title_that_looks_like_a_table_must_be_confirmed(save, tmp_path, above):
    lines = above.count("\n")
    path = save(above + "nail,east,soon\n" + "pin,west,5\n" * 30)
    with pytest.raises(InputUnreadableError, match=rf"skip_lines=0.*skip_lines={lines}"):
        rows(path)
    found = [row for _, row in records(Csv(path, skip_lines=lines), tmp_path)]
    assert found == [{"nail": "pin", "east": "west", "soon": "5"}] * 30


def test_table_above_summary_is_not_skipped_as_title(save):
    with pytest.raises(InputUnreadableError, match="line 8 "):
        rows(save("item,kg\n" + "nut,1\n" * 5 + "\ncount,sum,mean\n5,5,1\n"))


def test_metadata_lines_below_title_are_not_mistaken_for_header(save):
    with pytest.raises(InputUnreadableError, match="skip_lines="):
        rows(save("Stock\nDraft\nShop,north\nRows,30\n\nitem,kg\n" + "nut,1\n" * 30))


def test_corrupt_row_does_not_change_detected_separator_or_header(save):
    path = save("item name;shops\nnut;a,b\noops\n" + "".join(f"x{n};c,d\n" for n in range(30)))
    with pytest.raises(InputUnreadableError, match=r"line 3 of .*'oops'"):
        rows(path)


@pytest.mark.parametrize(
    ("text", "first", "advice"),
    [
        ("item, kg\nnut,soon\nbolt,1\n", {"item": "nut", "kg": "soon"}, 0),
        ("Stock, May\n\nitem,kg\nbolt,1\n", {"item": "bolt", "kg": "1"}, 2),
    ],
)
def test_two_candidate_header_rows_raise(save, tmp_path, text, first, advice):
    with pytest.raises(InputUnreadableError, match=rf"either line .*skip_lines={advice}"):
        rows(save(text))
    assert records(Csv(save(text), skip_lines=advice), tmp_path)[0][1] == first


@pytest.mark.parametrize(
    "title",
    [
        "# a\n# b, c\n",
        "From:,May\nTo:,June\n",
        "Stock\nin May\n\n",
        "Shop,north\n\n",
        "Model,DS100\nPoints,120\nScale,2\n\n",
        "Shop,north\nDay,1.5.\n\n",
        "Stock, May\n",
        "Log\n" + "error: full\n" * 5,
        "Our stock\n",
    ],
)
def test_title_that_cannot_be_the_header_is_skipped(save, title):
    assert rows(save(f"{title}item,shop,kg\nnut,east,1\n")) == [
        {"item": "nut", "shop": "east", "kg": "1"}
    ]


def test_title_in_archive_member_is_skipped(tmp_path):
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.writestr("a.csv", "item,kg\nnut,1\n")
        archive.writestr("b.csv", "Stock\n\nitem,kg\nnut,2\n")
    assert sequential(Csv(tmp_path / "a.zip"), WEIGHTS, reducers.sum) == {"nut": 3}


def table(separator, *cells, other="1"):
    quoted = [[f'"{cell}"' for cell in ("nut", weight, other)] for weight in cells]
    return "".join(separator.join(row) + "\n" for row in [["item", "kg", "other"], *quoted])


@pytest.mark.parametrize(
    ("texts", "mark"),
    [
        ([table(",", *["1.250"] * 40, "1,5")], UNKNOWN),
        ([table(",", *["1.250"] * 40, "1,5", "2,5", "1,500")], UNKNOWN),
        ([table("\t", "1.250", "1,5")], UNKNOWN),
        ([table(",", "1.250", "2.500"), table(",", "7", "1,5")], UNKNOWN),
        ([table(";", *["1.250", "7.5"] * 20, "1,5")], "."),
        ([table(";", "1.250", "2.500", "1,5")], EITHER),
        ([table(";", *["1.250"] * 800, "1,5", *["1"] * 800)], EITHER),
        ([table(";", "1.250", "2.500", *["1"] * 700, "1,5", *["1"] * 200)], EITHER),
        ([table(";", *["1,250"] * 40, "7.5")], EITHER),
        ([table(";", *["1.250"] * 40, other="40,42")], EITHER),
        ([table(";", *["1.250"] * 40, other="0,19")], ","),
        ([table(";", *["1.250"] * 40, other="0.19")], "."),
        ([table(";", *["1.250", "7,5"] * 20, "7.5")], ","),
        ([table(";", "1.250", "2.500", "7,5"), table(";", "7,5")], ","),
        ([table(",", "7", "1,5")], EITHER),
        ([table(";", *["1.250"] * 20, *["1,5"] * 3)], EITHER),
        ([table(";", *["1,250"] * 20, *["1.5"] * 3)], EITHER),
        ([table(";", *["1.250"] * 5, "1,5")] * 5, EITHER),
        ([table(";", *["1.250"] * 20, "1,5"), table(";", *["7,5"] * 20)], EITHER),
        ([table(",", *["1.250"] * 20, "1,5"), table(",", *["7,5"] * 40)], EITHER),
        ([table(";", *["1.250"] * 20) + "nut;1;0,25\n" * 2], EITHER),
        ([table(";", *["1.250"] * 20, other="01,02")], EITHER),
        ([table(";", *["1,250"] * 20, other="24.12")], EITHER),
        ([table(",", *["1.250"] * 40, "1.200,50")], UNKNOWN),
        ([table(",", *["1,250"] * 40, "1,250,000", "7,5")], EITHER),
        ([table(",", *["1,250"] * 40, "1,250,000"), table(",", *["1,250"] * 40)], EITHER),
    ],
    ids=range(26),
)
def test_decimal_mark_is_inferred_only_with_enough_evidence(save, texts, mark):
    files = Csv(*(save(text, f"{number}.csv") for number, text in enumerate(texts)))
    assert recognise_map(files, WEIGHTS).decimal == mark


def test_one_unambiguous_number_sets_decimal_mark_only_for_declared_types(save):
    path = save(table(",", *["1,200"] * 40, "1,250,000"))
    found = sequential(Csv(path, types={"kg": int}), lambda _, row: [(0, row["kg"])], reducers.sum)
    assert found == {0: 1_298_000}
    inferred = sequential(Csv(path, types="infer"), lambda _, row: [(0, row["kg"])], reducers.first)
    assert inferred == {0: "1,200"}


def test_single_decimal_comma_does_not_decide_an_ambiguous_number(save):
    path = save(table(";", "1.200", "0,5"))
    with pytest.raises(ValueError, match=r"can be 1\.2 or 1200.*decimal="):
        sequential(path, WEIGHTS, reducers.sum)
    assert sequential(Csv(path, decimal=","), WEIGHTS, reducers.sum) == {"nut": 1200.5}


@pytest.mark.parametrize(
    "first", ['{"n": 0}{"n": 0}', '{"n":\n0}', '{\n"n": 0}', "{", '[{"n": 0}]}', 'n": 0}']
)
def test_json_lines_are_detected_despite_corrupt_first_line(save, first):
    text = "\n".join([first, '{"n": 1}', '{"n', *(json.dumps({"n": n}) for n in range(2, 9))])
    assert {detect_format_from_text(text, name, ["n"]) for name in ("a", "a.json")} == {"jsonl"}
    splits = plan_file_splits(describe_input(JsonLines(save(text))), 1).splits
    found = records_of(((split, None) for split in splits), keep_bad=True)
    assert [value["n"] for _, value in found if type(value) is dict] == [*range(1, 9)]


def test_json_array_with_commas_on_separate_lines_is_detected():
    assert (
        detect_format_from_text("[\n" + "\n,\n".join(['{"n": 1}'] * 60) + "\n]", "a.json") == "json"
    )


def test_skipping_remainder_of_corrupt_file_causes_warning(save):
    splits = plan_file_splits(describe_input(JsonArray(save("[1, 2, oops, 4]"))), 1).splits
    found = [*records_of(((split, None) for split in splits), keep_bad=True)]
    assert len(found) == 3


def test_single_cp1252_line_in_utf_8_file_raises_encoding_error(save):
    with pytest.raises(InputEncodingError):
        rows(save("city,n\nBucurești,1\nIași,2\nK\udcf6ln,3\n"))


def test_first_line_without_separator_raises_error_with_hint(save, tmp_path):
    with pytest.raises(InputUnreadableError, match="separator="):
        records(Csv(save("oops\n" + "nut;1\n" * 30), header=False), tmp_path)
