"""Runs the calls of a ``Pool`` in a worker. The same worker serves all of the pool's functions.

The worker loads a function's code bundle on its first call
(``client/executors/pool_pickling.py``). Loading only adds missing globals and modules, so the
effects of the initializer and of earlier calls are preserved.

*Later* globals are those that the script assigned after it created the pool. They belong to their
bundle, and are present in ``__main__`` only during that bundle's calls.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
from collections.abc import Callable, Iterator

from map_reduce.errors import FunctionError
from map_reduce.execution.loops.submitted_calls import CallOutcome, SerializedCall, with_node_name
from map_reduce.execution.user_code import script_imports
from map_reduce.pickling import buffers
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.environment import Secrets, receive_secrets
from map_reduce.util.running_task import running_task
from map_reduce.workers.preparation import Preparation, PreparedCalls

BUNDLES_MAX = 32

_LENGTH_BYTES = 4

BufferFiles = tuple[()] | tuple[str, dict[int, str]]
"""Names of the shared files that hold a bundle's buffers, or ``()`` if it has no buffers.

The first element names the file with all small buffers. The second maps the index of each large
buffer to its file.
"""


def append_trailer(
    bundle: bytes, later: list[str], secrets: Secrets, modules: bytes, files: BufferFiles
) -> bytes:
    """Append a trailer with the metadata that a worker needs before it loads the bundle.

    Unpickling the bundle stops before the trailer.
    """
    trailer = pickle.dumps((later, secrets, modules, *files))
    return b"".join((bundle, trailer, len(trailer).to_bytes(_LENGTH_BYTES, "little")))


class PoolCalls(PreparedCalls):
    """The callable that a ``Pool`` maps over its calls. It loads each call's bundle and runs it."""

    def __init__(self, preparation: Preparation, modules: list[str]) -> None:
        super().__init__(_run_call, preparation)
        self._modules = modules

    def __call__(self, call: SerializedCall) -> CallOutcome:
        # Load the bundle before the initializer runs, because imports could undo its effects.
        try:
            bundle = self._get_bundle()
        except FunctionError as error:
            # Imported lazily, because the script imports this module too.
            from map_reduce.execution.failures import classify_library_error

            # Fail only this call, so that the pool's other functions can still run. If another node
            # might succeed, fail the attempt instead, which moves it there.
            if running_task().has_fallback_node and classify_library_error(error).is_local:
                raise ImportError(str(error)) from None
            return pickle.dumps(error), with_node_name(str(error))
        return super().__call__((bundle, call))

    @contextlib.contextmanager
    def prepared(self) -> Iterator[None]:
        bundle = self._get_bundle()
        with super().prepared(), bundle.using_later_globals():
            yield

    def _get_bundle(self) -> _AddedBundle:
        PROCESS.earlier_modules = self._modules
        return _load_bundle(next(iter(running_task().shared_files)))


class _AddedBundle:
    """A code bundle loaded from the shared file ``name``. Raises FunctionError if loading fails."""

    def __init__(self, name: str) -> None:
        # Imported lazily, because the script imports this module too.
        from map_reduce.execution.user_code.functions import load_functions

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
        hidden = self._swap_globals(self._later)
        try:
            yield
        finally:
            self._later = self._swap_globals(hidden)

    def _swap_globals(self, values: dict[str, object]) -> dict[str, object]:
        main = vars(PROCESS.main)
        former = {name: main.pop(name) for name in self._names if name in main}
        main.update(values)
        return former


def _map_buffers(small: str, large: dict[int, str]) -> list[memoryview]:
    """Memory-map a bundle's buffers afresh, so that other bundles cannot see its writes."""
    paths = running_task().shared_files
    packed = buffers.map_packed(paths[small])
    assert packed is not None
    return buffers.unpack(packed, files={number: paths[name] for number, name in large.items()})[1]


_load_bundle = functools.lru_cache(BUNDLES_MAX)(_AddedBundle)


def _run_call(pair: tuple[_AddedBundle, SerializedCall]) -> CallOutcome:
    bundle, call = pair
    with bundle.using_later_globals():
        return bundle.run_call(call)
