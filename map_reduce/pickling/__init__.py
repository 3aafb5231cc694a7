"""Pickles the user's objects so that another process can load them.

The script and the workers both run this package. Start with ``pickler.py``, which writes the
pickles, and ``rebuild.py``, which has the functions that run during unpickling.

The package extends cloudpickle with the following rules. Its pickles load with ``pickle.loads``.

- Objects that the script itself defines (in ``__main__``, a notebook or a console) cannot be
  imported, so they are sent **by value**: bytecode, class definitions, and the globals that they
  use. On a node they are added to the ``__main__`` module, so that standard pickle finds them.
- The user's other modules are **imported** on the node, from sources that the client sends before
  the functions (``shipping/bundle.py``, ``arrival.py``). Their functions and classes are therefore
  sent by name.
- Items, results and errors can be loaded by processes that do not have these modules. For example,
  another client can read a finished job's results. In such data, the definitions from the user's
  modules are sent by name and also by value. The value is used if the process has no module with
  the same name and file (``rebuild.find_or_define``).

========================== ==================================== ==================================
pickler                    definitions in ``__main__``          definitions in other user modules
========================== ==================================== ==================================
:class:`Pickler`           by value                             by name
:class:`DataPickler`       by value                             by name, with the definition
:class:`ValuePickler`      by value                             by value
``shipping/bundle.py``     by value                             by name, and recorded
========================== ==================================== ==================================

``ownership.py`` decides which modules are user code. ``migrations/former_names.py`` keeps stored
pickles loadable. ``arrays.py`` and ``buffers.py`` let a node's workers share large arrays.
``memmaps.py``, ``memmap_references.py``, ``managers.py`` and ``script_files.py`` handle the
resources that workers share with the script. ``django_settings.py`` and ``numba_functions.py``
support those two packages. ``cloudpickle_internals.py`` wraps cloudpickle's private API.
``relative_paths.py``, ``missing_locale.py`` and ``mocked_open.py`` stop a function that needs
something that only the script has. ``file_calls.py`` reports the files that code accesses.
``markers.py`` and ``installed_constants.py`` preserve the identity of objects.

The rules for sending state, and the list of settings in ``process_settings.py``, are frozen. Handle
a new case with a clear error or an argument, not with another rule. Decision 0005 explains why.
"""

from __future__ import annotations

from map_reduce.pickling.constants import PROTOCOL, STREAM_PATHS
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.job_local import is_in_script

__all__ = ["PROCESS", "PROTOCOL", "STREAM_PATHS", "dumps"]


def dumps(value: object) -> bytes:
    """Pickle ``value``. Inside an attempt, the result is loadable without the job's modules.

    Raises:
        Exception: unpicklable objects raise many types of errors, and a user's ``__reduce__`` or
            ``__getstate__`` can raise anything.
    """
    # Imported lazily, because most worker processes only load pickles.
    from map_reduce.pickling.pickler import DataPickler, Pickler, dump_bytes

    is_from_attempt = PROCESS.is_worker or is_in_script()
    return dump_bytes(value, DataPickler if is_from_attempt else Pickler, links_memmaps=False)
