"""Loads the job specification that a client has stored in the DHT."""

from __future__ import annotations

from map_reduce.errors import ProtocolError
from map_reduce.messages import SPEC_BYTES_MAX, BlockRef, JobSpec
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.scheduling.effects import FetchBlock, Steps


def read_specification(ref: BlockRef) -> Steps[JobSpec]:
    """Fetch and decode a job's specification.

    Raises:
        ProtocolError: the specification exceeds ``SPEC_BYTES_MAX``, or cannot be decoded.
        MapReduceError: the specification cannot be fetched.
    """
    if ref.size_bytes > SPEC_BYTES_MAX:
        raise ProtocolError(
            f"a job's specification has {ref.size_bytes} bytes, more than the {SPEC_BYTES_MAX} "
            "that a node reads into its memory"
        )
    return decode_specification((yield FetchBlock(ref)))


def decode_specification(data: bytes) -> JobSpec:
    """Decode a job's specification. Raise ProtocolError if ``data`` is invalid."""
    try:
        return msgpack_decoder(JobSpec).decode(data)
    except NOT_DECODABLE as error:
        raise ProtocolError(f"a job's specification cannot be read: {error}") from error
