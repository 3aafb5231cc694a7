"""Workers have the submodules and plugins that only the script imports, and a slow import does not
count against the timeout.
"""

import importlib
import sys
import tempfile
from pathlib import Path

from map_reduce import Options, Pool, ServerInterface


def install(folder, name, parts, **modules):
    """Create a package with this many empty modules, as ``pip install --target`` would."""
    empty = {f"part{number}": "" for number in range(parts)}
    modules["__init__"] += f"\nfrom . import {', '.join(empty)}\n"
    (folder / name).mkdir()
    for module, source in (empty | modules).items():
        (folder / name / f"{module}.py").write_text(source)
    (folder / f"{name}-1.dist-info").mkdir()
    (folder / f"{name}-1.dist-info/RECORD").write_text(f"{name}/__init__.py,,\n")


def list_formats(_):
    import pictures

    return sorted(pictures.FORMATS)


with tempfile.TemporaryDirectory() as site:
    install(
        Path(site),
        "pictures",
        40,
        __init__="import os, time\ntime.sleep(3 * os.path.exists('slow'))\nFORMATS = []",
        experimental="import pictures\npictures.FORMATS.append('experimental')",
    )
    install(Path(site), "plugin", 20, __init__="import pictures\npictures.FORMATS.append('plugin')")
    sys.path.append(site)
    experimental = importlib.import_module("pictures.experimental")
    plugin = importlib.import_module("plugin")

    Path("slow").touch()
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        print("loop", *server.map(list_formats, [0], options=Options(timeout_s=2)))
        Path("slow").unlink()
        print("calls", *server.map(list_formats, [0], concurrency=2))
        print("pipeline", *server.read([0]).map(list_formats))
    with Pool(1) as pool:
        print("pool", *pool.map(list_formats, [0]))
