"""The nodes count the lines and quotes of large files, and the script reads little of them."""

from __future__ import annotations

import csv
import io
import os
import random
from itertools import pairwise

import pytest
from store_servers import closing_store_connections, web_server

from map_reduce import Csv, Files, JsonLines, ServerInterface, origin
from map_reduce.client.checks.function_check import FunctionCheck
from map_reduce.client.inputs.files import line_boundaries, remote_line_counts, text_splits
from map_reduce.errors import FunctionError, InputUnreadableError, NoNodeError

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def shared_server():
    with ServerInterface(quiet=True) as server:
        yield server


@pytest.fixture
def counted_here(monkeypatch):
    """Make nodes count lines even in small files. Record the parts that the script counts."""
    for name in ("SPLIT_BYTES_MIN", "SPLIT_BYTES_MAX", "REMOTE_SPLIT_BYTES_MIN"):
        monkeypatch.setattr(text_splits, name, 40)
    monkeypatch.setattr(remote_line_counts, "SCRIPT_BYTES_MAX", 0)
    counted, count_lines = [], line_boundaries.count_lines

    def note(parts):
        counted.extend(parts)
        return count_lines(parts)

    monkeypatch.setattr(line_boundaries, "count_lines", note)
    return counted


def nasty_table(seed):
    """Return CSV text with tricky quoting, and the csv module's rows for it by line number."""
    draw = random.Random(seed)
    like_rows = "1,2\n" * 30
    cells = ["a", '32"', 'a""', '""', '"\n"', '",""\n"""', '"\n,"', f'"{like_rows}"', "b" * 90]
    text = "x,y\n" + "".join(f"{number},{draw.choice(cells)}\n" for number in range(60))
    reader = csv.reader(io.StringIO(text))
    ends = pairwise((reader.line_num, row) for row in reader)
    return text, {start: dict(zip("xy", row, strict=True)) for (start, _), (_, row) in ends}


def by_number(server, data, **how):
    job = server.startup(data, lambda number, row: [(number, row)], lambda _, rows: rows[0], **how)
    return job.result()


class TestCuts:
    @pytest.mark.parametrize("seed", range(2))
    def test_rows_match_csv_module(self, shared_server, counted_here, tmp_path, seed):
        text, expected = nasty_table(seed)
        (tmp_path / "a.csv").write_text(text)
        assert (
            by_number(shared_server, Csv(tmp_path / "a.csv", quotes=True), sort=seed == 0)
            == expected
        )
        assert not counted_here

    def test_remote_file_is_counted_by_nodes(self, counted_here, monkeypatch):
        monkeypatch.setattr(text_splits, "SPLIT_BYTES_MAX", 400)
        text, expected = nasty_table(3)
        with (
            closing_store_connections(),
            web_server() as web,
            ServerInterface(quiet=True) as server,
        ):
            web.files["a.csv"] = text.encode()
            assert by_number(server, Csv(web.address("a.csv"), quotes=True)) == expected
        assert not counted_here

    @pytest.mark.parametrize("method", ["start_count", "await_count"])
    def test_script_counts_lines_itself_if_nodes_fail(
        self, shared_server, counted_here, tmp_path, monkeypatch, method
    ):
        def fail(*arguments):
            raise NoNodeError("it has gone")

        monkeypatch.setattr(FunctionCheck, method, fail)
        text, expected = nasty_table(4)
        (tmp_path / "a.csv").write_text(text)
        assert by_number(shared_server, Csv(tmp_path / "a.csv", quotes=True)) == expected
        assert counted_here


def test_line_counting_moves_to_other_nodes_if_one_node_fails(counted_here, tmp_path):
    class Check:
        def list_count_slots(self, readers):
            return readers

        def start_count(self, member, work):
            return work

        def await_count(self, member, work, wait_s):
            if member == "dead":
                raise NoNodeError("it has gone")
            return [part.start for part in work.parts]

    whole = text_splits.FileText("a", 0, 1, 0, 100, 0, text_splits.TextFormat())
    parts = [remote_line_counts.replace(whole, start=at, end=at + 1) for at in range(100)]
    counts = remote_line_counts.count_on_nodes(Check(), ["one", "dead", "other"], parts)
    assert counts == {part: part.start for part in parts}


def test_origins_and_errors_have_correct_line_numbers(shared_server, counted_here, tmp_path):
    path = tmp_path / "a.jsonl"
    path.write_text("".join(f"{number}\n" for number in range(200)))
    for data in (JsonLines(path), Files(path)):
        numbers = shared_server.read(data).map(lambda _: origin().number).collect()
        assert numbers == [*range(200)]
    path.write_text("1\n" * 190 + "{\n" + "1\n" * 9)
    with pytest.raises(InputUnreadableError, match="line 191 of"):
        shared_server.read(JsonLines(path)).count()
    assert not counted_here


def test_line_counting_succeeds_even_if_map_function_cannot_be_loaded(
    shared_server, counted_here, tmp_path
):
    class Unloadable:
        def __reduce__(self):
            return int, ("no number",)

    path, value = tmp_path / "a.jsonl", Unloadable()
    path.write_text("1\n" * 200)
    job = shared_server.startup(JsonLines(path), lambda *_: [(0, value)], lambda *_: 0)
    with pytest.raises(FunctionError, match="no number"):
        job.result()
    assert not counted_here


def count_read_bytes():
    with open("/proc/self/io") as file:
        return int(file.readline().split()[1])


@pytest.mark.skipif(not os.path.exists("/proc/self/io"), reason="only Linux counts the bytes")
@pytest.mark.parametrize(
    ("kind", "head", "line"),
    [(Csv, "city,note\n", "Rome,%s\n"), (JsonLines, "", '{"city":"Rome","note":"%s"}\n')],
    ids=["csv", "json"],
)
def test_script_reads_only_samples_of_large_file(shared_server, tmp_path, kind, head, line):
    """The lowest of several measurements is the most accurate.

    Linux's I/O counter also includes imports, other threads and exited child processes.
    """
    path, read_bytes = tmp_path / "a", []
    for rows in range(60_000, 60_004):
        path.write_text(head + line % ("x" * 800) * rows)
        before = count_read_bytes()
        assert shared_server.read(kind(path)).count_by("city").collect() == [("Rome", rows)]
        read_bytes.append(count_read_bytes() - before)
        # The file has 48 MB, and the sample does not grow with the file size.
        if read_bytes[-1] < 3_000_000:
            return
    pytest.fail(f"the script has read so many bytes: {read_bytes}")
