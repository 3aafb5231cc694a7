"""Compress (deflate) bulk frames if the network is slow.

The network to a host is slow if its connections carry less than ``SLOW_BYTES_PER_S``. That rate
comes from the kernel, because a clock would also count busy processors. For each connection, Linux
counts (``TCP_INFO``) how long there was unacknowledged data, and how much of that time the
receiver's window was full because the program there did not read. The rest is the network's time.

The network can recover, and well-compressed frames are too short to show its speed. So after
``UNMEASURED_BYTES_MAX`` bytes of them, the measurements are dropped and some frames are sent
unchanged.

Through ssh, the kernel knows no rate. But ssh carries at most ``SSH_WINDOW_BYTES`` in each round
trip, so the network is slow if the round trip is long.

Both ends of a bulk connection accept deflated frames, which Pyro4's header has a flag for, but
only after they have identified each other. An inflated frame has the same size limit as any
other. On systems without ``TCP_INFO``, or with an older one, only frames through ssh are deflated.
"""

from __future__ import annotations

import logging
import socket
import struct
import threading
import zlib
from collections import OrderedDict
from typing import NamedTuple

from map_reduce.errors import ProtocolError
from map_reduce.messages.identifiers import Address

log = logging.getLogger("map_reduce.transport")

MEASURED_BYTES_MIN = 128 * 1024
"""Shorter frames do not show the network's speed: one acknowledgement alone can take 40 ms."""

KNOWN_BYTES_MIN = 768 * 1024
"""The speed is known after this many bytes: a piece of 1 MiB, or two or three small ones."""

HALF_LIFE_BYTES = 4 * 1024 * 1024
"""After this many more bytes, a measurement counts half."""

UNMEASURED_BYTES_MAX = 64 * 1024 * 1024
"""Bytes that are deflated until a slow network is measured again with ``KNOWN_BYTES_MIN``. The
measurement costs about a hundredth, and a recovered network is noticed in a second or two."""

SLOW_BYTES_PER_S = 20e6
"""Below this rate, compression saves time: deflating reaches 60 MB/s with words and counts."""

SSH_WINDOW_BYTES = 2 << 20

COMPRESSED_BYTES_MIN = 4 * 1024

PROBE_BYTES, PROBE_RATIO_MAX = 16 * 1024, 0.9
"""A frame is deflated only if this many of its first bytes shrink to this share."""

LEVEL = 1  # of zlib: twice as fast as its default, for a tenth more bytes

HOSTS_MAX = 1024
_TCP_INFO_BYTES = 192
_ACKED_AT, _BUSY_AT, _WINDOW_AT = 120, 168, 176  # in struct tcp_info of linux/tcp.h


class TcpCounters(NamedTuple):
    """The kernel's counts for a connection since it was opened."""

    acked_bytes: int
    network_s: float


def read_tcp_counters(sock: socket.socket) -> TcpCounters | None:
    """The kernel's current counts; None if it has none, or if the connection is gone."""
    option = getattr(socket, "TCP_INFO", None)
    if option is None:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, option, _TCP_INFO_BYTES)
    except OSError:
        return None
    if len(info) < _TCP_INFO_BYTES:
        return None
    acked, busy_us, window_us = (
        struct.unpack_from("=Q", info, at)[0] for at in (_ACKED_AT, _BUSY_AT, _WINDOW_AT)
    )
    return TcpCounters(acked, (busy_us - window_us) / 1e6)


class LinkSpeed:
    """The measured speed of the network to one host. Safe to use from many threads."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._lock = threading.Lock()
        self._bytes = self._network_s = 0.0  # measured; older values count less
        self._unmeasured_bytes = 0  # sent deflated since the last measurement
        self._logged = False

    def record_transfer(self, size_bytes: int, network_s: float) -> None:
        """Note that the network took this long for ``size_bytes`` bytes."""
        decay = 0.5 ** (size_bytes / HALF_LIFE_BYTES)
        with self._lock:
            self._bytes = self._bytes * decay + size_bytes
            self._network_s = self._network_s * decay + network_s
            self._unmeasured_bytes = 0

    def is_slow(self) -> bool:
        """Whether the network is known to be slow."""
        with self._lock:
            return KNOWN_BYTES_MIN <= self._bytes < SLOW_BYTES_PER_S * self._network_s

    def record_compression(self, size_bytes: int) -> None:
        """Note that a frame of this length is sent deflated."""
        with self._lock:
            if not self._logged:
                self._logged = True
                log.info(
                    "the network to %s takes %.0f ms for 1 MiB: data sent there is compressed",
                    *(self._host, self._network_s / self._bytes * (1 << 20) * 1000),
                )
            self._unmeasured_bytes += size_bytes
            if self._unmeasured_bytes >= UNMEASURED_BYTES_MAX:
                self._bytes = self._network_s = 0.0
                self._unmeasured_bytes = 0


class LinkSpeeds:
    """The link speeds to a transport's most recently used peers. Safe to use from many threads.

    Args:
        packing: False: nothing is deflated.
    """

    def __init__(self, *, packing: bool = True) -> None:
        self.packing = packing
        self._lock = threading.Lock()
        self._link_speeds: OrderedDict[str, LinkSpeed] = OrderedDict()

    def compressor(self, host: str, ssh_round_trip_s: float = 0.0) -> FrameCompressor:
        """Return a compressor for a new connection. Loopback connections are never compressed,
        unless they go through ssh."""
        if self.packing and ssh_round_trip_s * SLOW_BYTES_PER_S > SSH_WINDOW_BYTES:
            return FrameCompressor(None, is_slow=True)
        if not self.packing or Address(host, 0).is_loopback:
            return FrameCompressor(None)
        with self._lock:
            speed = self._link_speeds.setdefault(host, LinkSpeed(host))
            self._link_speeds.move_to_end(host)
            if len(self._link_speeds) > HOSTS_MAX:
                self._link_speeds.popitem(last=False)
        return FrameCompressor(speed)


class FrameCompressor:
    """Compresses the frames of one connection. Only the thread that uses the connection calls it.

    ``speed``: None: nothing is measured, and ``is_slow`` decides for all frames.
    """

    def __init__(self, speed: LinkSpeed | None, *, is_slow: bool = False) -> None:
        self._speed = speed
        self._is_slow = is_slow
        self._before: TcpCounters | None = None  # just before the last frame was sent

    def pack(self, sock: socket.socket, head: bytes, body: bytes | memoryview) -> bytes | None:
        """Return ``head + body`` deflated, or None to send the frame unchanged. Called once for
        each frame that is sent."""
        if self._speed is not None:
            self._measure_last_frame(self._speed, sock)
            self._is_slow = self._speed.is_slow()
        size_bytes = len(head) + len(body)
        if size_bytes < COMPRESSED_BYTES_MIN or not self._is_slow:
            return None
        probe = head[:PROBE_BYTES] + body[:PROBE_BYTES]
        if len(zlib.compress(probe, LEVEL)) > PROBE_RATIO_MAX * len(probe):
            return None
        deflating = zlib.compressobj(LEVEL)
        packed = deflating.compress(head) + deflating.compress(body) + deflating.flush()
        if len(packed) >= size_bytes:  # it could exceed the size limit of frames
            return None
        if self._speed is not None:
            self._speed.record_compression(size_bytes)
        return packed

    def _measure_last_frame(self, speed: LinkSpeed, sock: socket.socket) -> None:
        """Measure what the other end has acknowledged since the last frame was packed."""
        now, before = read_tcp_counters(sock), self._before
        self._before = now
        if now is None or before is None:
            return
        size_bytes = now.acked_bytes - before.acked_bytes
        if size_bytes >= MEASURED_BYTES_MIN:
            speed.record_transfer(size_bytes, now.network_s - before.network_s)


def decompress_frame(packed: bytearray, size_bytes_max: int) -> bytearray:
    """The body of a deflated frame.

    Raises:
        ProtocolError: the frame is not deflated, is incomplete, or is longer than
            ``size_bytes_max``.
    """
    inflating = zlib.decompressobj()
    try:
        body = inflating.decompress(packed, size_bytes_max + 1)
    except zlib.error as error:
        raise ProtocolError(f"a frame that cannot be decompressed: {error}") from error
    if len(body) > size_bytes_max:
        raise ProtocolError(f"a frame of more than {size_bytes_max} bytes after decompression")
    if not inflating.eof:
        raise ProtocolError("a compressed frame that ends too early")
    if inflating.unused_data:
        raise ProtocolError("a compressed frame with extra data at its end")
    return bytearray(body)
