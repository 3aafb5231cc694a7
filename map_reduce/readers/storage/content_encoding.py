"""Decodes the compression that a store or web server declares in ``Content-Encoding``.

That compression is a detail of the transport, so ``map`` must never see it.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator
from itertools import chain

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.storage.compressed_files import decompress
from map_reduce.readers.storage.streams import Stream

CHUNK_BYTES = 1 << 18
"""Number of bytes to read or decode at a time."""

_ENCODINGS = {"gzip", "deflate", "zstd", "br", "compress"}
_MAGIC = {"gzip": b"\x1f\x8b", "zstd": b"\x28\xb5\x2f\xfd"}
_EXTENSIONS = {"gzip": (".gz", ".tgz"), "zstd": (".zst",), "br": (".br",), "compress": (".Z",)}


def parse_encodings(header: str | None) -> tuple[str, ...]:
    """Return the compression formats in a ``Content-Encoding`` header, in the order applied.

    Other tokens, such as ``identity`` and ``aws-chunked``, do not change the bytes.
    """
    names = (name.strip().lower().removeprefix("x-") for name in (header or "").split(","))
    return tuple(name for name in names if name in _ENCODINGS)


def needs_decoding(encodings: tuple[str, ...], name: str, *, is_text: bool) -> bool:
    """Return whether a file's ``Content-Encoding`` must be decoded before the file is read.

    Text readers detect gzip and zstd themselves. Some servers also declare an encoding for a file
    such as ``a.gz``, whose actual contents are the compressed bytes.
    """
    if is_text:
        return not _MAGIC.keys() >= set(encodings)
    if len(encodings) == 1 and name.partition("?")[0].endswith(_EXTENSIONS.get(encodings[0], ())):
        return False
    return bool(encodings)


def decode_content(source: Stream, encodings: tuple[str, ...], name: str) -> Iterator[bytes]:
    """Yield the decoded data in chunks. Raises InputUnreadableError if decoding fails."""
    chunks: Iterator[bytes] = iter(lambda: source.read(CHUNK_BYTES), b"")
    for encoding in reversed(encodings):
        chunks = _decode_once(chunks, encoding, name)
    return chunks


def _decode_once(chunks: Iterator[bytes], encoding: str, name: str) -> Iterator[bytes]:
    first = next(chunks, b"")
    chunks = chain([first], chunks)
    if not first or not first.startswith(_MAGIC.get(encoding, b"")):
        # Either the store's library has already decoded the data, or the header is wrong.
        yield from chunks
    elif encoding in _MAGIC:
        stream = decompress(_ChunkStream(chunks), encoding, name)
        while chunk := stream.read(CHUNK_BYTES):
            yield chunk
    elif encoding == "deflate":
        has_header = first[0] & 0x0F == zlib.DEFLATED and int.from_bytes(first[:2], "big") % 31 == 0
        yield from _inflate(chunks, zlib.MAX_WBITS if has_header else -zlib.MAX_WBITS, name)
    else:
        raise InputUnreadableError(
            f"{name!r} was sent with Content-Encoding: {encoding}, which cannot be decoded; "
            "download and unpack it, and pass its path"
        )


def _inflate(chunks: Iterable[bytes], window_bits: int, name: str) -> Iterator[bytes]:
    inflater = zlib.decompressobj(window_bits)
    problem = "it is incomplete"
    try:
        for chunk in chunks:
            rest = chunk
            while rest and not inflater.eof:
                if data := inflater.decompress(rest, CHUNK_BYTES):
                    yield data
                rest = inflater.unconsumed_tail
        yield inflater.flush()
    except zlib.error as error:
        problem = str(error)
    if not inflater.eof:
        raise InputUnreadableError(
            f"{name!r} was sent with Content-Encoding: deflate, but is damaged: {problem}"
        )


class _ChunkStream:
    """A readable stream over an iterator of byte chunks."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._pieces = chunks
        self._buffer = b""

    def read(self, size: int = -1, /) -> bytes:
        while (size < 0 or len(self._buffer) < size) and (chunk := next(self._pieces, b"")):
            self._buffer += chunk
        end = len(self._buffer) if size < 0 else size
        data = self._buffer[:end]
        self._buffer = self._buffer[end:]
        return data
