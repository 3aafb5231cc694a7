"""Defines all messages between two nodes, or between a client and a node.

Every process uses this package. Start with ``base.py``, then read ``jobs.py`` and ``work.py``.

Each message is a frozen value; its type is its tag on the wire, its fields are an array in this
order. The transport encodes and strictly validates them (``dht/transport/wire.py``); it never
pickles. User functions, user data and user exceptions are opaque ``bytes`` that a node never
unpickles.

Each request's docstring names its replies. Any request can also be answered with :class:`Busy`,
:class:`No` or, by a node of another cluster, :class:`WrongCluster`.

Worker processes import only ``work.py`` and what it needs. So the others are imported when a name
is taken from the package itself.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from map_reduce.messages.requests import *  # noqa: F403
else:
    MODULES = {
        *("base", "blocks", "cache", "cache_blocks", "call_cache", "entry_names", "history"),
        "identifiers",
        *("call_streams", "calls", "jobs", "local_files", "loops", "names", "nodes", "orders"),
        *("records", "requests", "ring"),
        *("splits", "stages", "tally", "timeline", "timeouts", "work"),
    }

    def __getattr__(name: str) -> Any:
        if name in MODULES or name.startswith("__"):
            raise AttributeError(name)  # so the import system looks for a module of this name
        requests = import_module("map_reduce.messages.requests")
        for known, value in vars(requests).items():
            if not known.startswith("__"):
                globals()[known] = value
        return getattr(requests, name)
