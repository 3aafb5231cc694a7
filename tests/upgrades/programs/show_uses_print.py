"""show() behaves like print(): it can be patched, and it does not flush the stream."""

from contextlib import redirect_stdout
from types import SimpleNamespace
from unittest import mock

from map_reduce import ServerInterface

with ServerInterface("embedded", slots=1, quiet=True) as server:
    rows = server.read([{"city": "Oslo"}])
    with mock.patch("builtins.print") as patched:
        rows.show()
    print("patched", patched.call_args_list)

    written = []
    flush = mock.Mock(side_effect=NotImplementedError)
    with redirect_stdout(SimpleNamespace(write=written.append, flush=flush)):
        rows.show()
    print("written", written)
