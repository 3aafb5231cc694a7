"""The marks that a worker writes between its output, with fake file descriptors."""

import binascii
import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.workers import capture
from map_reduce.workers.capture import LOADED, LOADING, ORDER, PARTIAL_OUTPUT, RECORD

STDOUT, STDERR = 11, 12


class Files:
    """Replaces ``os``. Records the writes to stderr, and tracks both files' offsets and sizes."""

    SEEK_CUR, SEEK_SET = os.SEEK_CUR, os.SEEK_SET

    def __init__(self):
        self.offsets, self.sizes, self.written = {STDOUT: 0, STDERR: 0}, {}, []
        self.dup, self.dup2 = {2: STDERR}.get, mock.Mock()

    def lseek(self, file, offset, whence):
        self.offsets[file] = offset + (self.offsets[file] if whence == os.SEEK_CUR else 0)
        return self.offsets[file]

    def fstat(self, file):
        return SimpleNamespace(st_size=self.sizes.get(file, self.offsets[file]))

    def write(self, file, data):
        assert file == STDERR
        self.offsets[file] += len(data)
        self.written.append(data)

    def marks(self):
        matches = map(capture.MARK_PATTERN.match, self.written)
        return [(match[1], int.from_bytes(match[2], "big")) for match in matches]


@pytest.fixture
def files(monkeypatch):
    monkeypatch.setattr(capture, "os", made := Files())
    monkeypatch.setattr(capture, "sys", SimpleNamespace())
    monkeypatch.setattr(capture, "processes", SimpleNamespace(open_output=lambda path: STDOUT))
    return made


@pytest.fixture
def marker(files):
    made = capture.OutputMarker()
    made.open_stdout(Path("folder"))
    files.dup2.assert_called_once_with(STDOUT, 1)
    return made


def test_order_mark_is_written_only_after_stdout_has_grown(files, marker):
    for length in (0, 5, 5):
        files.offsets[STDOUT] = length
        marker.write_mark()
    with pytest.raises(KeyError), marker.mark_loading():
        raise KeyError
    capture.sys.stdout = SimpleNamespace(flush=lambda: files.offsets.update({STDOUT: 8}))
    marker.mark_partial_output(300)
    files.offsets[STDOUT] = 9
    assert marker.position() == 6 * capture.MARK_BYTES
    loading = [(LOADING, 5), (LOADED, 5)]
    assert files.marks() == [(ORDER, 5), *loading, (ORDER, 8), (PARTIAL_OUTPUT, 300), (ORDER, 9)]
    files.lseek = mock.Mock(side_effect=OSError)
    assert marker.position() == capture.EVERYTHING


def test_log_record_follows_pending_output_in_a_single_write(files, marker):
    files.offsets[STDOUT] = 2
    marker.write_record(b"record", "é\ud800")
    data = binascii.b2a_base64(b"record") + "é\\ud800".encode()
    assert files.marks() == [(ORDER, 2), (RECORD, len(data))]
    assert files.written[-1][capture.MARK_BYTES :] == data


def test_overwritten_file_causes_a_warning_and_never_moves_the_offset_back(files, marker):
    for file in (STDOUT, STDERR):
        for size, warnings, offset in [(10, 0, 10), (9, 1, 10), (11, 1, 11)]:
            files.offsets, files.sizes = {STDOUT: 10, STDERR: 10}, {file: size}
            files.write = mock.Mock()
            marker.warn_of_overwriting()
            assert (files.write.call_count, files.offsets[file]) == (warnings, offset)


def test_pipes_are_drained_before_a_mark_and_cannot_be_overwritten(files, marker, monkeypatch):
    monkeypatch.setattr("map_reduce.workers.stream_pipes.StreamPipes", pipes := mock.Mock())
    pipes.return_value.drain = lambda: files.offsets.update({STDOUT: 4})
    marker.open_stdout(Path("folder"), through_pipes=True)
    pipes.assert_called_once_with(STDOUT, STDERR)
    files.sizes[STDOUT] = 99
    marker.warn_of_overwriting()
    marker.write_mark()
    assert files.marks() == [(ORDER, 4)]
