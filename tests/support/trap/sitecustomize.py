"""Detects unsafe deserialization in node processes, if this folder is on PYTHONPATH.

Each call that deserializes objects or decompresses data is logged to the file named by
MAP_REDUCE_TRAP. The import system is exempt, because it loads bytecode with marshal. Worker
processes are exempt too, because they have to unpickle.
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
