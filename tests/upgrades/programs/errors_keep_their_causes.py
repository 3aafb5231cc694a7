"""An error keeps its type, its cause and its first line, and runs no repr."""

import traceback
from pathlib import Path

from map_reduce import ServerInterface


class Lazy:
    def __repr__(self):
        Path("loaded").touch()
        return "Lazy()"


def invert(number):
    return 1 / number


for address in ("embedded", "inline"):
    with ServerInterface(address, quiet=True) as server:
        try:
            list(server.map(invert, [0]))
        except ZeroDivisionError as error:
            print(type(error).__name__, str(error).splitlines()[0], repr(error.__cause__))
            print([frame.name for frame in traceback.extract_tb(error.original.__traceback__, -1)])
        print(repr(server.executor().submit(invert, Lazy()).exception()), Path("loaded").exists())
