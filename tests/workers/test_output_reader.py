"""Reading a worker's output files, with marks written in this process."""

import os
import sys
from types import SimpleNamespace

import pytest
from simulated_workers import make_order

from map_reduce.messages import AttemptId
from map_reduce.system import processes
from map_reduce.workers import capture
from map_reduce.workers.capture import EVERYTHING
from map_reduce.workers.pool import output_reader

ORDER = make_order(attempt=AttemptId("job", "map", 3, 2, first=5, stage=4), stage_label=6)


class Streams:
    """A marker and a reader that share two files. The real standard streams are untouched."""

    def __init__(self, folder, patch):
        self._file = processes.create_output(folder / "stderr")
        self.stderr = processes.open_output(folder / "stderr")
        self.reader = output_reader.OutputReader(self._file)
        self.reader.create_stdout(folder)
        fakes = {
            "dup": lambda _: self.stderr,
            "dup2": lambda file, _: setattr(self, "stdout", file),
        }
        patch.setattr(capture, "os", SimpleNamespace(**vars(os) | fakes))
        patch.setattr(capture, "sys", SimpleNamespace(**vars(sys)))
        patch.setattr(capture, "_text_stream", lambda *_: None)
        self.marker = capture.OutputMarker()
        self.marker.open_stdout(folder)

    def out(self, data):
        os.write(self.stdout, data)
        self.marker.write_mark()

    def err(self, data):
        os.write(self.stderr, data)

    def read(self, upto=EVERYTHING, *, last=True, order=ORDER):
        return [line for batch in self.reader.lines(order, upto, last=last) for line in batch]

    def texts(self, *arguments, **options):
        return [line.text for line in self.read(*arguments, **options)]

    def close(self):
        self.reader.close()
        for file in (self._file, self.stderr, self.stdout):
            os.close(file)


@pytest.fixture
def streams(tmp_path, monkeypatch):
    yield (made := Streams(tmp_path, monkeypatch))
    made.close()


def test_line_has_visible_text_and_keeps_differing_bytes(streams):
    for data, text, raw in [
        ("é \n".encode(), "é ", b""),
        (b"\n", "", b""),
        (b"windows\r\n", "windows", b"windows\r\n"),
        (b"1%\r2%\r3%\n", "3%", b"1%\r2%\r3%\n"),
        (b"1%\r2%\r", "2%", b"1%\r2%\r"),
        (b"\xff\n", "\\udcff", b"\xff\n"),
    ]:
        streams.out(data)
        assert [(line.text, line.raw) for line in streams.read()] == [(text, raw)]


def test_streams_and_records_stay_ordered_for_any_chunk_size(streams, monkeypatch):
    for size in range(1, 3 * capture.MARK_BYTES):
        monkeypatch.setattr(output_reader, "CHUNK_BYTES", size)
        streams.out(b"one\ntw")
        streams.err(b"error\n")
        streams.marker.write_record(b"silent", "")
        streams.marker.write_record(b"\n\0", "logged")
        streams.err(b"after\n")
        streams.out(b"o\n")
        lines = streams.read()
        assert [(x.text, x.place, x.is_output, x.record and x.record.data) for x in lines] == [
            ("one", 0, True, None),
            ("error", 1, False, None),
            ("", 2, False, b"silent"),
            ("logged", 2, False, b"\n\0"),
            ("after", 3, False, None),
            ("two", 4, True, None),
        ]


def test_marks_attribute_lines_and_restart_numbering(streams):
    with streams.marker.mark_loading():
        streams.out(b"loading")
    streams.out(b"a\nb\n")
    streams.marker.mark(capture.RESTARTED)
    os.write(streams.stdout, b"again\n")
    streams.marker.mark_partial_output(40)
    streams.out(b"partial\n")
    assert [
        (x.text, x.phase, x.task, x.first, x.number, x.place, x.stage, x.stage_label)
        for x in streams.read()
    ] == [
        ("loading", "load", 0, 0, 2, 0, 0, 0),
        ("a", "map", 3, 5, 2, 0, 4, 6),
        ("b", "map", 3, 5, 2, 1, 4, 6),
        ("again", "map", 3, 5, 2, 0, 4, 6),
        ("partial", "map", 3, 40, 2, 0, 4, 6),
    ]
    streams.out(b"next\n")
    assert streams.read(order=make_order())[0].first == 0


def test_reading_stops_at_position_and_holds_back_incomplete_line(streams):
    streams.err(b"startup\n")
    streams.reader.skip()
    os.write(streams.stdout, b"mine\nrest")
    position = streams.marker.position()
    assert streams.marker.position() == position
    streams.err(b"later\n")
    os.write(streams.stdout, b"unmarked\n")
    assert streams.texts(position, last=False) == ["mine"]
    assert streams.texts(position) == ["rest"]
    assert streams.texts() == ["later", "unmarked"]


def test_long_lines_are_split_and_read_output_is_freed(streams, monkeypatch):
    freed = []
    monkeypatch.setattr(output_reader, "LINE_BYTES_MAX", 10)
    monkeypatch.setattr(output_reader, "FREED_BYTES", 100)
    monkeypatch.setattr(output_reader, "free_output", lambda file, end: freed.append(end))
    for size, lengths, is_long in [(10, [], False), (1, [11], False), (90, [90], True), (1, [], 1)]:
        streams.out(b"x" * size)
        assert [*map(len, streams.texts(last=False))] == lengths
        assert streams.reader.is_long == is_long
    assert freed == [101]


def test_only_log_records_are_forwarded_after_exit(streams):
    batches = []
    streams.out(b"printed\n")
    streams.reader.forward_log_records(ORDER, batches.append)
    streams.out(b"printed\n")
    streams.marker.write_record(b"data", "logged")
    streams.reader.forward_log_records(ORDER, batches.append)
    assert [[line.text for line in batch] for batch in batches] == [["logged"]]
