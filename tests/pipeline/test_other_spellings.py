"""If files spell a column differently, each spelling still finds it after steps on rows."""

import pickle

import pytest

from map_reduce import Csv
from map_reduce.execution.pipeline.rows import AssignColumns
from map_reduce.execution.reduce.output_writer import ResultWriter
from map_reduce.fingerprints import fingerprint_items
from map_reduce.util.column_names import AnySpellingRow


def price(row):
    return row["unit_price"]


@pytest.mark.long
@pytest.mark.parametrize(
    "steps",
    [
        lambda rows: rows.assign(a=price),
        lambda rows: rows.assign(a=price, b=price).filter(price).assign(c=price),
        lambda rows: rows.assign(a=price).drop("id").rename(a="b"),
        lambda rows: rows.drop("id").assign(a=price).select("unit_price"),
        lambda rows: rows.rename(unit_price="unit_price").assign(a=price).sort("id"),
    ],
)
def test_a_function_finds_the_other_spelling(read, tmp_path, steps):
    (tmp_path / "1.csv").write_text("id,Unit Price\n1,5\n")
    (tmp_path / "2.csv").write_text("id,unit_price\n2,7\n")
    rows = read(Csv(str(tmp_path / "*.csv"), types="infer"))
    assert steps(rows).map(price).collect() == [5, 7]


def test_an_assigned_row_is_shown_stored_and_cached_as_a_plain_dict(tmp_path):
    row = AssignColumns(("tax",), (price,))(AnySpellingRow({"Unit Price": 5}))
    plain = {"Unit Price": 5, "tax": 5}
    assert repr(row) == repr(plain)
    assert type(pickle.loads(pickle.dumps(row))) is dict
    for with_code in (True, False):
        ours, theirs = (fingerprint_items([one], with_code=with_code) for one in (row, plain))
        assert ours == theirs
    encode = ResultWriter(tmp_path / "part").encode_part
    assert encode([None], [row]) == encode([None], [plain])
