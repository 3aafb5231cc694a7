"""Encodes the body of a Pyro4 frame in a format that cannot deserialize objects.

Pyro4's serializers reconstruct objects. With untrusted input, that can execute code (pickle), crash
the interpreter (marshal), connect back to the attacker (a Proxy in any format) or exhaust memory.
So a frame body holds one of only three kinds of flat values:

    c <object> LF <method> LF <bytes>     a call with one argument
    b <bytes>                             a result
    h <text>                              a handshake message, or the reason for a rejection

Pyro4's own serializers are never called, regardless of which ones are available in this process.
"""

from __future__ import annotations

from map_reduce.errors import ProtocolError

SERIALIZER_ID = 77
"""The id of our frame format. It cannot clash with Pyro4's serializers, which use 1 to 8."""

HANDSHAKE_BYTES_MAX = 512
CALL_NAMES_BYTES_MAX = 64
OBJECT_ID = "map_reduce"
METHOD = "rpc"
RESULT_HEAD = b"b"
HANDSHAKE_HEAD = b"h"


def encode_call_prefix(obj: str, method: str) -> bytes:
    """Return the bytes that precede the argument in a call frame."""
    return f"c{obj}\n{method}\n".encode()


def read_call(body: bytes | bytearray) -> tuple[str, str, memoryview]:
    """Parse a call frame into object, method and argument, or raise ProtocolError."""
    names = bytes(body[:CALL_NAMES_BYTES_MAX]).split(b"\n", 2)
    if len(names) != 3 or names[0][:1] != b"c":
        raise ProtocolError("the frame holds no call")
    length = len(names[0]) + len(names[1]) + 2
    return _decode_ascii(names[0][1:]), _decode_ascii(names[1]), memoryview(body)[length:]


def read_result(body: bytes | bytearray) -> memoryview:
    """Return the payload of a result frame. Raises ProtocolError for any other frame."""
    if body[:1] != RESULT_HEAD:
        raise ProtocolError("the frame holds no result")
    return memoryview(body)[1:]


def read_handshake(body: bytes | bytearray) -> str:
    """Return the text of a handshake frame. Raises ProtocolError for any other frame."""
    if body[:1] != HANDSHAKE_HEAD:
        raise ProtocolError("the frame holds no greeting")
    return _decode_ascii(bytes(body[1:]))


def _decode_ascii(text: bytes) -> str:
    try:
        return text.decode("ascii")
    except UnicodeDecodeError:
        raise ProtocolError("a name or a greeting that is not ASCII text") from None
