"""An overwrite keeps an old file only if the new file has the same rows in different bytes."""

import gzip

import pytest

from map_reduce.client.results.file_merging import merge_files
from map_reduce.client.results.unchanged_files import differ_only_in_bytes
from map_reduce.writers.chunking import fixed_chunks


def write_gzip(path, numbers):
    path.write_bytes(gzip.compress("".join(f"{number}\n" for number in numbers).encode(), 0))


def write_parquet(path, numbers):
    parquet = pytest.importorskip("pyarrow.parquet")
    import pyarrow as pa

    column = pa.Array.from_buffers(pa.uint8(), len(numbers), [None, pa.py_buffer(bytes(numbers))])
    parquet.write_table(pa.Table.from_arrays([column], ["n"]), path, row_group_size=70)


@pytest.mark.parametrize(
    ("format", "write"), [("jsonl.gz", write_gzip), ("parquet", write_parquet)]
)
def test_only_a_file_with_the_same_rows_in_other_bytes_is_recognized(tmp_path, format, write):
    old, new, scratch = (tmp_path / name for name in ("old", "new", "scratch"))
    rows = [*range(100)]
    with fixed_chunks():
        write(old, rows)
        merge_files([[old]], new, format, has_header=False)
        assert differ_only_in_bytes(old, new, format, scratch, has_header=False)
        assert not differ_only_in_bytes(new, new, format, scratch, has_header=False)
        for other in rows[1:], [7, *rows[1:]], [*rows[:-1], 7]:
            write(old, other)
            assert not differ_only_in_bytes(old, new, format, scratch, has_header=False)
        old.write_bytes(b"x")
        assert not differ_only_in_bytes(old, new, format, scratch, has_header=False)
    assert not scratch.exists()
