"""Makes the calls of a ``Pool`` in a worker, which serves all functions of that pool.

The worker loads the code bundle of a function at its first call
(``client/executors/pool_pickling.py``). That only adds the globals and modules that are missing, so
the work of the initializer and of earlier calls stays. *Later* globals, to which the script has
assigned after it made the pool, belong to their bundle. They are in ``__main__`` only during its
calls.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Callable, Iterator

from map_reduce.errors import FunctionError
from map_reduce.execution import script_imports
from map_reduce.execution.failures import classify_library_error
from map_reduce.execution.functions import load_functions
from map_reduce.execution.loops.submitted_calls import CallOutcome, PackedCall, with_node_name
from map_reduce.pickling import buffers
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.environment import Secrets, receive_secrets
from map_reduce.util.running_task import running_task
from map_reduce.workers.preparation import Preparation, PreparedCalls

BUNDLES_MAX = 32

_LENGTH_BYTES = 4

BufferFiles = tuple[()] | tuple[str, dict[int, str]]
"""The names of the shared files with a bundle's buffers, if it has any: the file in which the small
buffers are packed, and the file of each large buffer by its number."""


def append_note(
    bundle: bytes, later: list[str], secrets: Secrets, modules: bytes, files: BufferFiles
) -> bytes:
    """Add what a worker must know before it loads a bundle. Unpickling never gets that far."""
    note = pickle.dumps((later, secrets, modules, *files))
    return b"".join((bundle, note, len(note).to_bytes(_LENGTH_BYTES, "little")))


class PoolCalls(PreparedCalls):
    """The function of a pool's loop."""

    def __init__(self, preparation: Preparation, modules: list[str]) -> None:
        super().__init__(_run_call, preparation)
        self._modules = modules

    def __call__(self, call: PackedCall) -> CallOutcome:
        PROCESS.earlier_modules = self._modules
        try:  # before the initializer, since imports could undo its work
            bundle = _load_bundle(next(iter(running_task().shared_files)))
        except FunctionError as error:  # the other functions of the pool can still run
            # Failing the attempt moves it to another node. The last node reports the error.
            if running_task().has_fallback_node and classify_library_error(error).is_local:
                raise ImportError(str(error)) from None
            return pickle.dumps(error), with_node_name(str(error))
        return super().__call__((bundle, call))


class _AddedBundle:
    """The loaded bundle of the shared file with this name. Raises FunctionError."""

    def __init__(self, name: str) -> None:
        data = buffers.map_file(running_task().shared_files[name])
        start = -_LENGTH_BYTES - int.from_bytes(data[-_LENGTH_BYTES:], "little")
        self._names, secrets, modules, *files = pickle.loads(data[start:])
        self._later: dict[str, object] = {}
        receive_secrets(secrets)
        script_imports.add_pending(modules)
        PROCESS.adds_bundles = True
        own_buffers = _map_buffers(*files) if files else []
        with self.using_later_globals(), PROCESS.mark_loading():
            self.run_call: Callable[..., CallOutcome] = load_functions(
                data, PROCESS.memory_mb_max, own_buffers
            ).map
        self._names = [*self._later]

    @contextlib.contextmanager
    def using_later_globals(self) -> Iterator[None]:
        hidden = self._exchange(self._later)
        try:
            yield
        finally:
            self._later = self._exchange(hidden)

    def _exchange(self, values: dict[str, object]) -> dict[str, object]:
        main = vars(PROCESS.main)
        former = {name: main.pop(name) for name in self._names if name in main}
        main.update(values)
        return former


def _map_buffers(small: str, large: dict[int, str]) -> list[memoryview]:
    """Map the files anew for each bundle, so that no bundle sees the writes of another."""
    paths = running_task().shared_files
    packed = buffers.map_packed(paths[small])
    assert packed is not None
    return buffers.unpack(packed, {number: paths[name] for number, name in large.items()})[1]


_load_bundle = functools.lru_cache(BUNDLES_MAX)(_AddedBundle)


def _run_call(pair: tuple[_AddedBundle, PackedCall]) -> CallOutcome:
    bundle, call = pair
    with bundle.using_later_globals():
        return bundle.run_call(call)
