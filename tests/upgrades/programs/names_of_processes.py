"""A module is imported as in a main process, and a function's own processes count from 1."""

import importlib
import multiprocessing
import sys
from pathlib import Path

from map_reduce import ServerInterface

Path("main_only.py").write_text("""
import multiprocessing, sqlite3
if multiprocessing.current_process().name == "MainProcess":
    database = sqlite3.connect(":memory:")
def ask(number):
    return database.execute("select 1 + ?", [number]).fetchone()
""")
sys.path.insert(0, str(Path.cwd()))


def name_children(count):
    return [multiprocessing.Process().name for _ in range(count)]


with ServerInterface("embedded", slots=1, quiet=True) as server:
    print(*server.map(importlib.import_module("main_only").ask, [1]))
    print(*server.map(name_children, [2]))
