"""Pickle the user's objects so that another process can load them.

This extends cloudpickle with the following rules. ``pickle.loads`` opens all of it.

- Objects that a script itself defines (``__main__``, a notebook, a console) cannot be imported, so
  they are sent **by value**: bytecode, definitions of classes, and the globals that they use. On a
  node they go into the ``__main__`` module, so that plain pickle finds them by name.
- The user's other modules are **imported** on the node, from the sources that the client sends
  before the functions (``shipping/functions.py``, ``arrival.py``). So their functions and classes are
  sent by name.
- Items, results and errors can be opened in processes without these modules: for example, another
  client can read an ended job's results. So objects of the user's modules are sent by name together
  with their definition, which is used if the process has no module of this name and file
  (:func:`known`).

========================== ==================================== ==================================
pickler                    of ``__main__``                      of the user's other modules
========================== ==================================== ==================================
:class:`Pickler`           by value                             by name
:class:`DataPickler`       by value                             by name, with the definition
:class:`ValuePickler`      by value                             by value
``shipping/functions.py``     by value                             by name, and noted down
========================== ==================================== ==================================

``objects.py`` says which modules are the user's own.
"""

from __future__ import annotations

from map_reduce.pickling.rebuild import HERE

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from typing import Any

    from map_reduce.pickling.pickler import DataPickler, Pickler, ValuePickler, dump_bytes

__all__ = ["HERE", "PROTOCOL", "DataPickler", "Pickler", "ValuePickler", "dump_bytes", "dumps"]

PROTOCOL = 5

STREAM_PATHS = (
    *("/dev/stdout", "/dev/stderr"),
    *("/dev/fd/1", "/dev/fd/2", "/proc/self/fd/1", "/proc/self/fd/2"),
)
"""Workers look for these in the pickled functions (``workers/stream_pipes.py``)."""


def __getattr__(name: str) -> Any:
    # Import the picklers late, because most worker processes only load pickles.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from map_reduce.pickling import pickler

    return getattr(pickler, name)


def dumps(value: object) -> bytes:
    """Return ``value`` as pickled bytes; in a worker process, for processes without the job's
    modules.

    Raises:
        Exception: objects that do not pickle raise many kinds, and a user's own ``__reduce__`` or
            ``__getstate__`` can raise anything.
    """
    from map_reduce.pickling.pickler import DataPickler, Pickler, dump_bytes

    return dump_bytes(value, DataPickler if HERE.is_worker else Pickler)
