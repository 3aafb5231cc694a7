"""Found by Python at its start where this folder is on PYTHONPATH: a trap in node processes.

Whatever rebuilds objects or inflates bytes there writes a line to the file that MAP_REDUCE_TRAP
names. The import system reads compiled modules by marshal, and is left alone. Worker processes,
whose work it is to unpickle, have no trap.
"""

import os
import sys

PATH = os.environ.get("MAP_REDUCE_TRAP", "")


def set_trap(module: object, name: str) -> None:
    original = getattr(module, name)

    def trapped(*args: object, **kwargs: object) -> object:
        caller = sys._getframe(1).f_globals.get("__name__", "?")
        if not caller.startswith(("importlib", "_frozen_importlib", "zipimport")):
            with open(PATH, "a") as file:
                file.write(f"{caller}: {name}\n")
        return original(*args, **kwargs)

    setattr(module, name, trapped)


if PATH and "node" in sys.orig_argv:
    import _pickle
    import marshal
    import pickle
    import zlib

    for module, name in [
        *(
            (module, name)
            for module in (_pickle, pickle)
            for name in ("loads", "load", "Unpickler")
        ),
        *((marshal, "loads"), (marshal, "load"), (zlib, "decompress"), (zlib, "decompressobj")),
    ]:
        set_trap(module, name)
    import serpent

    set_trap(serpent, "loads")
