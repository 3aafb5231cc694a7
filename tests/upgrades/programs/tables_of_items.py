"""The types of a table depend on all its rows, whichever tasks have made them."""

import zlib
from datetime import date

from map_reduce import Options, ServerInterface


def make_row(n):
    row = {"id": n, "total": n if n < 2000 else n / 2, "day": date.fromordinal(n)}
    return row | {"late": "é", "huge": 2**70} if n > 2500 else row


with ServerInterface("embedded", slots=1, quiet=True) as server:
    rows = server.read(range(3000), options=Options(cache=True, on_bad_record="skip")).map(make_row)
    table = rows.to_arrow()
    print(table.schema, zlib.crc32(repr(table.to_pylist()).encode()))
    print(len(rows.collect()))
