"""Defines all messages between two nodes, or between a client and a node.

Every process uses this package. Start with ``base.py``, then read ``jobs.py`` and ``work.py``.

Each message is a frozen msgspec struct. On the wire, its class name is the tag, unless the class
has been renamed and keeps its former name with ``tag=``. Its fields form an array in declaration
order. The transport encodes and strictly validates messages (``dht/transport/wire.py``), and never
uses pickle. The user's functions, data and exceptions are opaque ``bytes`` that a node never
unpickles.

Each request's docstring names its possible responses. Any request can also get :class:`Busy`,
:class:`Rejected` or, from a node of another cluster, :class:`WrongCluster`.

Workers import only ``work.py`` and its dependencies. The other modules are therefore imported
lazily, when a name is first looked up in the package itself.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from map_reduce.messages.requests import *  # noqa: F403
else:
    MODULES = {
        *("base", "blocks", "cache", "cache_blocks", "call_cache", "entry_names", "history"),
        *("epoch", "identifiers"),
        *("call_streams", "calls", "jobs", "local_files", "loops", "names", "nodes", "orders"),
        *("records", "requests", "ring"),
        *("splits", "stages", "tally", "timeline", "timeouts", "work"),
    }

    def __getattr__(name: str) -> Any:
        if name in MODULES or name.startswith("__"):
            # The AttributeError makes the import system look for a submodule with this name.
            raise AttributeError(name)
        requests = import_module("map_reduce.messages.requests")
        for known, value in vars(requests).items():
            if not known.startswith("__"):
                globals()[known] = value
        return getattr(requests, name)
