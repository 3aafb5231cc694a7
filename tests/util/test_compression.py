"""Tests both compression libraries, and the limit on decompressed size."""

import io
import random
import zlib

import pytest

from map_reduce.errors import BlockCorruptError
from map_reduce.util import compression
from map_reduce.util.compression import CHUNK_BYTES, compress, decompress, decompress_file

NOISE = random.Random(1).randbytes(CHUNK_BYTES + 9)
FASTEST = compression.import_zlib()
SHORT = zlib.compress(bytes(1000))


@pytest.fixture(autouse=True, params=[zlib, FASTEST], ids=["zlib", "fastest"])
def library(request, monkeypatch):
    monkeypatch.setattr(compression, "import_zlib", lambda: request.param)


@pytest.mark.parametrize("other", [zlib, FASTEST], ids=["zlib", "fastest"])
@pytest.mark.parametrize(
    "data",
    [b"word " * 99, bytes(2 * CHUNK_BYTES), NOISE + bytes(CHUNK_BYTES)],
    ids=["short", "whole chunks", "noise at first"],
)
@pytest.mark.sampled
def test_each_library_reads_what_the_other_writes(data, other):
    assert other.decompress(compress(data)) == data
    assert other.decompress(b"".join(compression.compress_file(io.BytesIO(data)))) == data
    assert decompress(other.compress(data, 1), len(data), "it") == data


def test_incompressible_data_is_not_compressed():
    assert not compression.is_compressible(io.BytesIO(NOISE))
    assert compress(NOISE[:5000]) is None
    assert compress(b"") is None


@pytest.mark.parametrize(
    "data",
    [zlib.compress(bytes(1 << 22)), zlib.compress(bytes(999)), SHORT[:-1], b"plain text", b""],
    ids=["longer", "shorter", "cut", "plain", "empty"],
)
def test_decompression_rejects_wrong_size_and_writes_no_excess_data(data):
    output = io.BytesIO()
    with pytest.raises(BlockCorruptError, match="block b"):
        output.writelines(decompress_file(io.BytesIO(data), 1000, "block b"))
    assert output.tell() <= 1000


def test_local_data_is_compressed_only_at_compression_setting_2():
    assert [n for n in range(3) if compression.should_compress(n, is_local=True)] == [2]
    assert [n for n in range(3) if compression.should_compress(n, is_local=False)] == [1, 2]
