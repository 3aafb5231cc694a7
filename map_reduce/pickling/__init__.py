"""Pickles the user's objects so that another process can load them.

The script and the workers both run this package. Start with ``pickler.py``, which writes the
pickles, and ``rebuild.py``, whose functions they call when they are loaded.

This extends cloudpickle with the following rules. ``pickle.loads`` opens all of it.

- Objects that a script itself defines (``__main__``, a notebook, a console) cannot be imported, so
  they are sent **by value**: bytecode, definitions of classes, and the globals that they use. On a
  node they go into the ``__main__`` module, so that plain pickle finds them by name.
- The user's other modules are **imported** on the node, from the sources that the client sends
  before the functions (``shipping/bundle.py``, ``arrival.py``). So their functions and classes are
  sent by name.
- Items, results and errors can be opened in processes without these modules: for example, another
  client can read a finished job's results. So objects of the user's modules are sent by name
  with their definition, which is used if the process has no module of this name and file
  (``rebuild.find_or_define``).

========================== ==================================== ==================================
pickler                    of ``__main__``                      of the user's other modules
========================== ==================================== ==================================
:class:`Pickler`           by value                             by name
:class:`DataPickler`       by value                             by name, with the definition
:class:`ValuePickler`      by value                             by value
``shipping/bundle.py``     by value                             by name, and recorded
========================== ==================================== ==================================

``ownership.py`` says which modules are the user's own. ``_legacy.py`` keeps the pickles of earlier
versions loadable. ``arrays.py`` and ``buffers.py`` let the workers of a node share large arrays.
``memmaps.py``, ``memmap_references.py``, ``managers.py`` and ``script_files.py`` serve what workers
share with the script.
``django_settings.py`` and ``numba_functions.py`` each know one other package.
``cloudpickle_internals.py`` has all uses of cloudpickle's private names.

The rules for sending state, and the list of settings in ``process_settings.py``, are frozen. A new
case gets a clear error or an argument, not another rule. Decision 0005 says why.
"""

from __future__ import annotations

from map_reduce.pickling.constants import PROTOCOL, STREAM_PATHS
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.job_local import is_in_script

__all__ = ["PROCESS", "PROTOCOL", "STREAM_PATHS", "dumps"]


def dumps(value: object) -> bytes:
    """Return ``value`` as pickled bytes; in an attempt, for processes without the job's modules.

    Raises:
        Exception: objects that do not pickle raise many kinds, and a user's own ``__reduce__`` or
            ``__getstate__`` can raise anything.
    """
    # Late, because most worker processes only load pickles.
    from map_reduce.pickling.pickler import DataPickler, Pickler, dump_bytes

    is_from_attempt = PROCESS.is_worker or is_in_script()
    return dump_bytes(value, DataPickler if is_from_attempt else Pickler, links_memmaps=False)
