"""NumPy records lose their field names in text formats, which causes a warning."""

from __future__ import annotations

import pytest

from map_reduce.errors import MapReduceWarning

np = pytest.importorskip("numpy")

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

RECORDS = np.array([(1, 2.5)], dtype=[("x", "i4"), ("y", "f8")])


@pytest.mark.parametrize(
    ("value", "format", "expected"),
    [(RECORDS[0], "csv", 'cell\n"[1, 2.5]"\n'), (RECORDS, "jsonl", '{"cell":[[1,2.5]]}\n')],
)
def test_lost_field_names_cause_a_warning(server, tmp_path, value, format, expected):
    with pytest.warns(MapReduceWarning, match="field names are lost"):
        [path] = server.read([{"cell": value}]).save(tmp_path / "out", format)
    assert path.read_text() == expected


def test_record_as_dict_keeps_its_field_names(server, tmp_path):
    record = RECORDS[0]
    row = dict(zip(record.dtype.names, record.tolist(), strict=True))
    [path] = server.read([row]).save(tmp_path / "out", "csv")
    assert path.read_text() == "x,y\n1,2.5\n"
