"""Iterables with Arrow's stream interface give their own items."""

import pyarrow as pa

from map_reduce import ServerInterface

table = pa.table({"n": [1, 2, 3]})
with ServerInterface("embedded", slots=1, quiet=True) as server:
    for data in (table, table.to_reader(2), table["n"], table.to_struct_array()):
        print(server.read(data).map(lambda item: type(item).__name__).collect())
