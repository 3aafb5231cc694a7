"""Compress (deflate) bulk frames if the network is slow.

Whether this saves time depends on the speed of the network, the data, and the load of the
processors. All three are measured for each frame that is sent:

    saved  =  (bytes before - bytes after)  x  the network's seconds per byte
    cost   =  seconds for deflating          +  seconds for inflating at the other end

*The network's seconds* come from the kernel, because only the kernel knows why sent bytes are
not acknowledged yet. For each connection, Linux counts (``TCP_INFO``) how long there was
unacknowledged data (*busy*), and how much of that time the receiver's window was full because
the program there did not read. The rest is the network's part. It does not include busy
processors: with eight computing programs on two processors, a piece of 1 MiB takes 4 to 12 ms
instead of 0.3, and the kernel reports 0 to 4.

Connections that send at the same time share the network, and each waits for all of them. So the
seconds of a connection are divided by the average number of them.

*The cost* is wall-clock time, so it includes what deflating takes from others on busy
processors.

So if the network has been slow, a frame is deflated as a trial. If that saved no time, the next
two frames are not tried, then four, up to ``SKIPPED_MAX``, because the data or the load can
change. The network can change, too, and well-compressed frames do not show its speed. So after
``UNMEASURED_BYTES_MAX`` bytes of them, the measurements are dropped and some frames are sent
unchanged.

Both ends of a bulk connection accept deflated frames, which Pyro4's header has a flag for, but
only after they have identified each other. An inflated frame has the same size limit as any
other. On systems without ``TCP_INFO``, or with an older one, nothing is deflated.
"""

from __future__ import annotations

import logging
import socket
import struct
import threading
import time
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

TRIED_S_MIN = 0.001
"""If the network needs less time for a frame, deflating is not worth it."""

FASTEST_S_PER_BYTE = 1 / 50e6
"""If a connection is this fast, the network is not slow: deflating reaches 60 MB/s with words and
counts. The kernel counts in steps of 4 to 10 ms, so a mebibyte over an instant network can seem to
take 1 / (100 MB/s)."""

SKIPPED_MAX = 64
LEVEL = 1  # of zlib: twice as fast as its default, for a tenth more bytes

INFLATE_COST_SHARE = 1 / 3
"""Inflating takes a third of the time of deflating."""

HALF_LIFE_S = 2.0
"""After this many more seconds with sending, the number of simultaneous senders counts half."""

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


class SenderConcurrency:
    """The average number of connections of this process that send at the same time. Safe to use
    from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._summed_s = 0.0  # the network's seconds, summed over all frames
        self._busy_s = 0.0  # seconds with at least one frame
        self._until_s = 0.0

    def record_transfer(self, began_s: float, network_s: float) -> None:
        """Note that a frame took the network this long. Frames are noted roughly in the order in
        which they arrived."""
        end_s = began_s + network_s
        with self._lock:
            more_s = max(0.0, end_s - max(began_s, self._until_s))
            decay = 0.5 ** (more_s / HALF_LIFE_S)
            self._summed_s = self._summed_s * decay + network_s
            self._busy_s = self._busy_s * decay + more_s
            self._until_s = max(self._until_s, end_s)

    def count(self) -> float:
        with self._lock:
            return max(1.0, self._summed_s / self._busy_s) if self._busy_s else 1.0


class LinkSpeed:
    """The measured speed of the network to one host. Safe to use from many threads."""

    def __init__(self, host: str, sharing: SenderConcurrency) -> None:
        self._host = host
        self._sharing = sharing
        self._lock = threading.Lock()
        self._bytes = self._network_s = 0.0  # measured; older values count less
        self._unmeasured_bytes = 0  # sent deflated since the last measurement
        self._to_skip = 0  # frames before the next trial
        self._failures = 0  # failed trials in a row
        self._logged = False

    def record_transfer(self, size_bytes: int, network_s: float, began_s: float) -> None:
        """Note that the network took this long for ``size_bytes`` bytes, from ``began_s`` on."""
        self._sharing.record_transfer(began_s, network_s)
        decay = 0.5 ** (size_bytes / HALF_LIFE_BYTES)
        with self._lock:
            self._bytes = self._bytes * decay + size_bytes
            self._network_s = self._network_s * decay + network_s
            self._unmeasured_bytes = 0

    def network_s(self, size_bytes: int) -> float:
        """How long ``size_bytes`` bytes keep the network busy; 0 if that is unknown."""
        with self._lock:
            return self._s_per_byte() * size_bytes

    def _s_per_byte(self) -> float:
        if self._bytes < KNOWN_BYTES_MIN:
            return 0.0
        return self._network_s / self._bytes / self._sharing.count()

    def should_try_compressing(self, size_bytes: int) -> bool:
        """Whether to deflate a frame of this length as a trial."""
        with self._lock:
            if self._unmeasured_bytes >= UNMEASURED_BYTES_MAX:
                self._bytes = self._network_s = 0.0
                self._unmeasured_bytes = 0
            s_per_byte = self._s_per_byte()
            if s_per_byte < FASTEST_S_PER_BYTE or s_per_byte * size_bytes < TRIED_S_MIN:
                return False
            if self._to_skip:
                self._to_skip -= 1
                return False
            return True

    def packed(self, size_bytes: int, packed_bytes: int, cost_s: float) -> bool:
        """Note the result of a trial; return whether to send the deflated frame.

        Args:
            cost_s: seconds for deflating.
        """
        with self._lock:
            s_per_byte = self._s_per_byte()
            saved_s = (size_bytes - packed_bytes) * s_per_byte
            inflate_s = cost_s * INFLATE_COST_SHARE
            if saved_s > cost_s + inflate_s:
                self._failures = 0
                if not self._logged:
                    self._logged = True
                    log.info(
                        "the network to %s takes %.0f ms for 1 MiB: data sent there is compressed",
                        *(self._host, s_per_byte * (1 << 20) * 1000),
                    )
            else:
                self._failures += 1
                self._to_skip = min(1 << self._failures, SKIPPED_MAX)
            sent = saved_s > inflate_s  # the time for deflating is spent in any case
            if sent:
                self._unmeasured_bytes += size_bytes
            return sent


class LinkSpeeds:
    """The link speeds to a transport's most recently used peers. Safe to use from many threads.

    Args:
        packing: False: nothing is deflated.
    """

    def __init__(self, *, packing: bool = True) -> None:
        self.packing = packing
        self._sharing = SenderConcurrency()
        self._lock = threading.Lock()
        self._link_speeds: OrderedDict[str, LinkSpeed] = OrderedDict()

    def compressor(self, host: str) -> FrameCompressor:
        """Return a compressor for a new connection. Loopback connections are never compressed."""
        if not self.packing or Address(host, 0).is_loopback:
            return FrameCompressor(None)
        with self._lock:
            speed = self._link_speeds.setdefault(host, LinkSpeed(host, self._sharing))
            self._link_speeds.move_to_end(host)
            if len(self._link_speeds) > HOSTS_MAX:
                self._link_speeds.popitem(last=False)
        return FrameCompressor(speed)


class FrameCompressor:
    """Compresses the frames of one connection. Only the thread that uses the connection calls it.

    ``speed``: None: all frames are sent unchanged.
    """

    def __init__(self, speed: LinkSpeed | None) -> None:
        self._speed = speed
        self._before: TcpCounters | None = None  # just before the last frame was sent
        self._began_s = 0.0  # when the last frame was sent

    def pack(self, sock: socket.socket, head: bytes, body: bytes | memoryview) -> bytes | None:
        """Return ``head + body`` deflated, or None to send the frame unchanged. Called once for
        each frame that is sent."""
        if self._speed is None:
            return None
        try:
            return self._try_compressing(self._speed, sock, head, body)
        finally:
            self._began_s = time.monotonic()

    def _try_compressing(
        self, speed: LinkSpeed, sock: socket.socket, head: bytes, body: bytes | memoryview
    ) -> bytes | None:
        self._measure_last_frame(speed, sock)
        size = len(head) + len(body)
        if not speed.should_try_compressing(size):
            return None
        began_s = time.perf_counter()
        deflating = zlib.compressobj(LEVEL)
        packed = deflating.compress(head) + deflating.compress(body) + deflating.flush()
        cost_s = time.perf_counter() - began_s
        return packed if speed.packed(size, len(packed), cost_s) else None

    def _measure_last_frame(self, speed: LinkSpeed, sock: socket.socket) -> None:
        """Measure the last frame. It was acknowledged: its answer or the next request is here."""
        now, before = read_tcp_counters(sock), self._before
        self._before = now
        if now is None or before is None:
            return
        size_bytes = now.acked_bytes - before.acked_bytes
        if size_bytes >= MEASURED_BYTES_MIN:
            speed.record_transfer(size_bytes, now.network_s - before.network_s, self._began_s)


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
