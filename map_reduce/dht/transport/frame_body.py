"""Encodes the body of a Pyro4 frame in a format from which no object can be unpickled.

Pyro4's serializers rebuild objects. With bytes from a stranger, that can run code (pickle), crash
the interpreter (marshal), connect to the stranger (a Proxy in any of them) or fill the memory.
So a frame here holds one of only three kinds of values, none of which contain others:

    c <object> LF <method> LF <bytes>     a call with one argument
    b <bytes>                             a result
    h <text>                              a greeting, or why one was refused

Pyro4's own serializers are never asked, whichever exist in this process.
"""

from __future__ import annotations

from map_reduce.errors import ProtocolError

SERIALIZER_ID = 77
"""Not used by Pyro4, whose serializers are 1 to 8."""

GREETING_BYTES_MAX = 512
CALL_NAMES_BYTES_MAX = 64
OBJECT_ID = "map_reduce"
METHOD = "rpc"
RESULT_HEAD = b"b"
GREETING_HEAD = b"h"


def call_head(obj: str, method: str) -> bytes:
    """The bytes before the argument of a call."""
    return f"c{obj}\n{method}\n".encode()


def read_call(body: bytes | bytearray) -> tuple[str, str, memoryview]:
    """The object, the method and the argument of a call. Raises ProtocolError if it is none."""
    names = bytes(body[:CALL_NAMES_BYTES_MAX]).split(b"\n", 2)
    if len(names) != 3 or names[0][:1] != b"c":
        raise ProtocolError("the frame holds no call")
    length = len(names[0]) + len(names[1]) + 2
    return _ascii(names[0][1:]), _ascii(names[1]), memoryview(body)[length:]


def read_result(body: bytes | bytearray) -> memoryview:
    """The bytes of a result. Raises ProtocolError if it is none."""
    if body[:1] != RESULT_HEAD:
        raise ProtocolError("the frame holds no result")
    return memoryview(body)[1:]


def read_greeting(body: bytes | bytearray) -> str:
    """The text of a greeting. Raises ProtocolError if it is none."""
    if body[:1] != GREETING_HEAD:
        raise ProtocolError("the frame holds no greeting")
    return _ascii(bytes(body[1:]))


def _ascii(text: bytes) -> str:
    try:
        return text.decode("ascii")
    except UnicodeDecodeError:
        raise ProtocolError("a name or a greeting that is not ASCII text") from None
