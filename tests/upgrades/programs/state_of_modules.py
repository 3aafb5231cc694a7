"""Workers see what the script has changed in its modules, and in its environment."""

import importlib
import os
from pathlib import Path

from map_reduce import ServerInterface

Path("prices.py").write_text("""
import os

TABLE = {}
is_loaded = False
factor = 1

def quote(name):
    global is_loaded
    if not is_loaded:
        TABLE.update(tea=2, rice=3)
        is_loaded = True
    return TABLE[name] * factor, os.environ.get("CURRENCY_OF_PRICES")
""")
importlib.invalidate_caches()
prices = importlib.import_module("prices")

names = ["tea", "rice"]
with ServerInterface("embedded", slots=1, quiet=True) as server:
    print("loaded by workers", *server.map(prices.quote, names))
    prices.quote("tea")
    print("loaded by the script", *server.map(prices.quote, names))
    prices.TABLE["tea"] = 5
    prices.factor = 10
    os.environ["CURRENCY_OF_PRICES"] = "EUR"
    print("changed, loop", *server.map(prices.quote, names))
    print("changed, pipeline", *server.read(names).map(lambda name: prices.quote(name)[0]))
