"""The errors for long comments and for patterns that match folders have remedies that work."""

from __future__ import annotations

import pytest

from map_reduce import Csv, Files, Parquet
from map_reduce.errors import InputMissingError, InputUnreadableError

VCF = '##INFO=<ID=X{},Number=1,Description="a, b">\n'


def write_table(path, comment, count, header, row):
    comments = "".join(map(comment.format, range(1, count)))
    path.write_text(f"{comment[:2]}title\n{comments}{header}\n" + f"{row}\n" * 3)
    return path


@pytest.mark.parametrize(
    ("comment", "header", "row", "expected"),
    [
        (VCF, "#CHROM\tPOS", "chr1\t5", {"#CHROM": "chr1", "POS": "5"}),
        ("# note {}\n", "name\tsize", "a\t5", {"name": "a", "size": "5"}),
        ("# note, {}\n", "name,size", "a,5", {"name": "a", "size": "5"}),
        ("//note {}\n", "name;size", "a;5", {"name": "a", "size": "5"}),
    ],
)
@pytest.mark.parametrize("count", [101, 200, 3000])
@pytest.mark.sampled
def test_error_for_long_comments_gives_the_lines_to_skip(
    server, tmp_path, comment, count, header, row, expected
):
    path = write_table(tmp_path / "table.txt", comment, count, header, row)
    with pytest.raises(InputUnreadableError, match=rf"Csv\(…, skip_lines={count}\)"):
        server.read(Csv(path)).collect()
    assert server.read(Csv(path, skip_lines=count)).collect() == [expected] * 3


def test_error_for_comments_beyond_the_sample_advises_reading_lines(server, tmp_path):
    path = write_table(tmp_path / "table.vcf", VCF, 9000, "#CHROM\tPOS", "chr1\t5")
    with pytest.raises(InputUnreadableError, match="read it as lines"):
        server.read(Csv(path)).collect()
    lines = server.read(Files(path)).filter(lambda line: not line.startswith("#"))
    assert lines.map(lambda line: line.split("\t")).collect() == [["chr1", "5"]] * 3


@pytest.mark.parametrize("last", ["", "none,clear\n"])
def test_rows_that_start_with_a_comment_mark_are_read(server, tmp_path, last):
    path = tmp_path / "colours.csv"
    path.write_text("#hex,name\n" + "".join(f"#{n:06x},colour{n}\n" for n in range(200)) + last)
    assert server.read(Csv(path)).count() == 200 + bool(last)


@pytest.fixture
def folders(server, tmp_path):
    pytest.importorskip("pyarrow")
    for name in ("a.parquet", "b.parquet"):
        server.read([{"year": 2026, "n": 1}]).save(tmp_path / name, partition_by="year")
        (tmp_path / name / "_SUCCESS").touch()
    return f"{tmp_path.as_posix()}/*.parquet"


def test_error_for_pattern_of_folders_gives_a_pattern_for_their_files(server, folders):
    with pytest.raises(InputMissingError, match=r"only directories.*\*\.parquet/\*\*/\*'"):
        server.read(Parquet(folders)).collect()
    assert server.read(Parquet(f"{folders}/**/*")).collect() == [{"n": 1, "year": 2026}] * 2


def test_pattern_of_files_and_folders_is_an_error(server, folders, tmp_path):
    server.read([{"n": 2}]).save(tmp_path / "c.parquet", single_file=True)
    with pytest.raises(InputUnreadableError, match=r"a\.parquet' would be missing"):
        server.read(Parquet(folders)).count()
    assert server.read(Parquet(*tmp_path.glob("*.parquet"))).count() == 3
    assert server.read(Parquet(f"{folders}/**/*")).count() == 2
