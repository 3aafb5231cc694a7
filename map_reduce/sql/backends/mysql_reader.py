"""Reads all digits of a FLOAT from MySQL and MariaDB.

The text protocol rounds a FLOAT to six digits, and PyMySQL has no other. So a query with such a
column runs as a prepared statement, whose rows are binary. A cast in an outer query is no
alternative, because MariaDB ignores the order of a subquery.
"""

from __future__ import annotations

import struct
from typing import Any

from pymysql.connections import MySQLResult  # type: ignore[import-untyped]
from pymysql.constants import COMMAND, FIELD_TYPE, FLAG  # type: ignore[import-untyped]
from pymysql.err import MySQLError  # type: ignore[import-untyped]
from pymysql.protocol import FieldDescriptorPacket  # type: ignore[import-untyped]

_CANNOT_PREPARE = (1047, 1295, 1461)
"""The errors of a proxy, of an unsupported statement, and of too many prepared statements."""

_INT_BYTES = {
    FIELD_TYPE.TINY: 1,
    FIELD_TYPE.SHORT: 2,
    FIELD_TYPE.YEAR: 2,
    FIELD_TYPE.INT24: 4,
    FIELD_TYPE.LONG: 4,
    FIELD_TYPE.LONGLONG: 8,
}

_VECTOR = 242

_FLOATING_SCALE = 31
"""The scale of a number without a fixed number of decimal places."""

_SINGLE = struct.Struct("<f")
_SINGLE_MAX = 3.4028234663852886e38


def prepare(connection: Any, query: str) -> tuple[int, list[Any]]:
    """Prepare a query on PyMySQL's connection. Return the statement's id and its columns."""
    encoded = query.encode(connection.encoding, "surrogateescape")
    connection._execute_command(COMMAND.COM_STMT_PREPARE, encoded)
    _, statement_id, *counts = connection._read_packet().read_struct("<BIHH")
    fields = []
    # The parameters come before the columns, and each list ends with a packet of its own.
    for count in reversed(counts):
        fields = [connection._read_packet(FieldDescriptorPacket) for _ in range(count)]
        if count:
            connection._read_packet()
    return statement_id, [] if counts[1] else fields


def keep_floats(connection: Any) -> None:
    """Make the streamed queries of PyMySQL's connection use the binary protocol if they need it."""
    run_as_text = connection.query

    def run(query: str, unbuffered: bool = False) -> Any:
        try:
            statement_id, fields = prepare(connection, query) if unbuffered else (0, [])
        except MySQLError as error:
            if error.args[0] not in _CANNOT_PREPARE:
                raise
            fields = []
        if any(field.type_code == FIELD_TYPE.FLOAT for field in fields):
            once = struct.pack("<IBI", statement_id, 0, 1)
            connection._execute_command(COMMAND.COM_STMT_EXECUTE, once)
            connection._result = _BinaryResult(connection)
            connection._result.init_unbuffered_query()
        else:
            run_as_text(query, unbuffered)
        for index, field in enumerate(fields):
            # PyMySQL would decode these bytes as ASCII.
            if field.type_code == _VECTOR:
                connection._result.converters[index] = None, None
        return connection._result.affected_rows

    connection.query = run


class _BinaryResult(MySQLResult):  # type: ignore[misc]
    """A result of a prepared statement, with the same types as any other result."""

    has_exact_floats = True

    def _read_row_from_packet(self, packet: Any) -> tuple[Any, ...]:
        # The bitmap of NULLs follows a header of one byte, and starts at its third bit.
        nulls = int.from_bytes(packet.read(1 + (len(self.fields) + 9) // 8), "little") >> 10
        return tuple(
            None if nulls >> index & 1 else _read_value(packet, field, *self.converters[index])
            for index, field in enumerate(self.fields)
        )


def _read_value(packet: Any, field: Any, encoding: str | None, convert: Any) -> Any:
    kind = field.type_code
    if size := _INT_BYTES.get(kind):
        return int.from_bytes(packet.read(size), "little", signed=not field.flags & FLAG.UNSIGNED)
    if kind in (FIELD_TYPE.FLOAT, FIELD_TYPE.DOUBLE):
        [number] = packet.read_struct("<f" if kind == FIELD_TYPE.FLOAT else "<d")
        if field.scale < _FLOATING_SCALE:
            return round(number, field.scale)
        return _shorten(number) if kind == FIELD_TYPE.FLOAT else number
    value = packet.read_length_coded_string()
    if kind == FIELD_TYPE.TIME:
        is_negative, days, hours, *rest = struct.unpack("<BIBBBI", value.ljust(12, b"\0"))
        value = "{}{}:{:02}:{:02}.{:06}".format("-" * is_negative, 24 * days + hours, *rest)
    elif kind in (FIELD_TYPE.DATE, FIELD_TYPE.DATETIME, FIELD_TYPE.TIMESTAMP):
        parts = struct.unpack("<HBBBBBI", value.ljust(11, b"\0"))
        length = 10 if kind == FIELD_TYPE.DATE else 19 + bool(field.scale) + field.scale
        value = "{:04}-{:02}-{:02} {:02}:{:02}:{:02}.{:06}".format(*parts)[:length]
    elif encoding is not None:
        value = value.decode(encoding)
    return value if convert is None else convert(value)


def _shorten(single: float) -> float:
    """Return the shortest number that is stored as the same FLOAT, such as 0.1."""
    for digits in range(6, 10):
        short = float(f"{single:.{digits}g}")
        if abs(short) <= _SINGLE_MAX and _SINGLE.unpack(_SINGLE.pack(short))[0] == single:
            return short
    return single
