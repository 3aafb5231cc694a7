"""``join(…, merge=True)`` gives one dict for each pair."""

import pytest

from map_reduce.errors import MapReduceError
from map_reduce.execution.pipeline.merged_rows import MergeRows


@pytest.mark.parametrize(
    ("keys", "left", "right", "merged"),
    [
        (("k", "k"), {"a": 0, "k": 1}, {"k": 1.0, "b": 2}, {"a": 0, "k": 1, "b": 2}),
        (("k", "j"), {"k": 1, "j": 2}, {"j": 1}, {"k": 1, "j": 2, "j_right": 1}),
        ((len, len), {"k": 1}, {"k": 2}, {"k": 1, "k_right": 2}),
        (
            (("k", "a"), ("k", "b")),
            {"k": 1, "a": 2},
            {"k": 1, "b": 2},
            {"k": 1, "a": 2, "b": 2},
        ),
        (
            ("k", "k"),
            {"k": 1, "n": 2, "n_right": 3},
            {"k": 1, "n": 4},
            {"k": 1, "n": 2, "n_right": 3, "n_right_right": 4},
        ),
        (
            ("k", "k"),
            {"k": 1, "n": 2},
            {"k": 1, "n": 3, "n_right": 4},
            {"k": 1, "n": 2, "n_right_right": 3, "n_right": 4},
        ),
        (("my_id", "my_id"), {"My ID": 1}, {"My ID": 1}, {"My ID": 1}),
        (
            ("k", "k"),
            {"k": 1, "n": 2},
            {"K": 1, "n": 3},
            {"k": 1, "n": 2, "K": 1, "n_right": 3},
        ),
    ],
)
def test_names_and_their_order(keys, left, right, merged):
    assert repr(MergeRows.for_keys(*keys)((left, right))) == repr(merged)


def test_items_that_are_not_dicts(read):
    joined = read([{"k": 1}]).join(read([(1, 2)]), left_on="k", right_on=0, merge=True)
    with pytest.raises(MapReduceError, match=r"needs dicts, but the right item is \(1, 2\)") as got:
        joined.collect()
    assert "merge of join('k') at test_merged_joins.py" in str(got.value)
