"""Pickles the calls of a ``Pool`` so that a single set of workers can run all of them.

A worker is tied to the code bundle that it started with. All calls therefore refer to the same
bundle, which contains only the initializer. The bundle with a call's own function is sent as the
call's first shared file, and the worker loads it in addition (``workers/pool_calls.py``).

A function that existed when the pool was created sees the globals as of that moment, as after a
fork. Lambdas and functions defined later, which the standard pool cannot call, see the script's
current globals, because a lambda in a loop must see the loop variable.

Each bundle is pickled with the current contents of its globals, because it may be the first bundle
that a worker loads. Its buffers (``shipping/large_values.py``) become additional shared files.
These are identified by their content, so a large global is sent again only if it has changed.
"""

from __future__ import annotations

import copyreg
import os
import sys
from functools import partial
from multiprocessing.pool import Pool
from typing import Any

from msgspec.structs import replace

from map_reduce.client.executors.call_pickling import (
    SHARED_BYTES_MIN,
    CallBundle,
    CallPickler,
    CallSerializer,
    Definitions,
)
from map_reduce.client.executors.executor import create_loop_job, pickle_definitions
from map_reduce.client.executors.pool_arguments import PoolArguments
from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes, SharedBytes
from map_reduce.execution.loops.submitted_calls import run_call
from map_reduce.job import Job, Options
from map_reduce.pickling import buffers
from map_reduce.pickling.introspection import override_namespaces
from map_reduce.session.cluster import Session
from map_reduce.shipping.bundle import list_own_modules
from map_reduce.shipping.installed_imports import digest_environment, split_request
from map_reduce.shipping.large_values import SeparateBuffers
from map_reduce.shipping.used_names import MISSING
from map_reduce.workers.pool_calls import BufferFiles, PoolCalls, append_trailer

LARGE_FILES_MAX = 4
"""Maximum number of a bundle's buffers that get their own file.

Each file uses a descriptor in the worker, and a worker holds many bundles.
"""


class PoolCallSerializer(CallSerializer):
    """Pickles the calls of a ``Pool``.

    The constructor takes a snapshot of the globals and pickles the initializer. It raises
    FunctionError if that fails.
    """

    def __init__(self, session: Session, options: Options, pool: PoolArguments) -> None:
        wrap = partial(_create_job_for_definitions, options)
        self._pickle_bundle = partial(pickle_definitions, session, wrap, PoolArguments())
        assert pool.preparation is not None
        super().__init__(self._pickle_bundle, initializer=pool.preparation.initializer)
        self._call_pickler = _PoolPickler
        modules = list_own_modules()
        calls = PoolCalls(pool.preparation, [module.__name__ for module in modules])
        self.job = create_loop_job("Pool", options, calls)
        # Setting a seed stops workers from monitoring their random generators and suggesting
        # ``seed=``, which a pool does not support.
        unwatched = create_loop_job("Pool", replace(options, seed=0), calls)
        self._code = pickle_definitions(session, lambda _: unwatched, pool, {}, None)
        # check_standard_arguments() substitutes os.getpid for a missing initializer.
        initializer = getattr(pool.preparation.initializer, "func", None)
        self._has_default_workers = initializer is os.getpid and pool.preparation.calls_max is None
        self._environment_digest = digest_environment(session.is_private)
        self._main = vars(sys.modules["__main__"])
        namespaces = (self._main, *map(vars, modules))
        self._earlier = {id(namespace): _without_pools(namespace) for namespace in namespaces}

    def _find_dependencies(
        self, definitions: Definitions, function: object, shared: dict[SharedBytes, None]
    ) -> BatchDependencies:
        is_first = not self._bundles
        own = super()._find_dependencies(definitions, function, shared)
        if is_first:
            self._attach_imports(own.code.imports)
        files = dict.fromkeys((own.code, *own.code.buffer_files))
        return BatchDependencies(self._code, tuple(files | shared), len(files))

    def _attach_imports(self, imports: bytes) -> None:
        """Attach the first bundle's imports, so that a node imports them once for all workers."""
        pool_base, pool_request = split_request(self._code.imports)
        base, request = split_request(imports)
        # An initializer, or another function in a replacement worker, could configure the bundle's
        # modules. Also, workers keep the environment in which the pool was created.
        if not (self._has_default_workers and request.endswith(self._environment_digest)):
            request = pool_request
        self._code.imports = (base or pool_base) + request

    def _create_bundle(self, needed: Definitions, function: object) -> CallBundle:
        present = _WatchedNamespace(self._main)
        earlier = self._earlier[id(self._main)]
        later = {
            name: value
            for name, value in present.items()
            if earlier.get(name, MISSING) is not value
        }
        is_later = any(
            type(token) is tuple  # a lambda or an inner function
            or later.get(getattr(value, "__qualname__", "")) is value
            for token, value in needed.items()
        )
        separate = SeparateBuffers()
        with override_namespaces(
            self._earlier | {id(self._main): present if is_later else earlier}
        ):
            code = self._pickle_bundle(needed, function, separate)
        files = self._share_buffers(code, separate)
        code.data = append_trailer(
            code.data, [*later] if is_later else [], code.secrets, code.modules, files
        )
        bundle = CallBundle(needed, code)
        bundle.globals = [(self._main, name, present.get(name)) for name in present.wanted]
        return bundle

    def _share_buffers(self, code: CodeBytes, separate: SeparateBuffers) -> BufferFiles:
        """Store the buffers in ``code.buffer_files``, and reuse the files of earlier bundles."""
        if not separate.buffers:
            return ()
        remaining = [*separate.buffers]
        numbers = sorted(range(len(remaining)), key=lambda number: -remaining[number].nbytes)
        large = {}
        for number in numbers[:LARGE_FILES_MAX]:
            if remaining[number].nbytes >= SHARED_BYTES_MIN:
                large[number] = self._get_shared_bytes(remaining[number])
                remaining[number] = memoryview(b"")
        small = self._get_shared_bytes(buffers.pack(b"", remaining, separate.first))
        code.buffer_files = small, *large.values()
        return small.name, {number: file.name for number, file in large.items()}


class _PoolPickler(CallPickler):
    def class_by_value(self, value: type) -> Any:
        """Let a metaclass such as DEAP's pickle its own classes, as in the standard pool."""
        return (
            NotImplemented
            if type(value) in copyreg.dispatch_table
            else self._reduce_to_reference(value)
        )


class _WatchedNamespace(dict[str, Any]):
    """A copy of a module's globals that records which names the pickler looks up."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        super().__init__(namespace)
        self.wanted: set[Any] = set()

    def __contains__(self, name: object) -> bool:
        self.wanted.add(name)
        return super().__contains__(name)


def _without_pools(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of the namespace without any pools.

    With ``pool = Pool()`` in a loop, each pool would otherwise keep the previous one running.
    """
    return {
        name: value for name, value in [*namespace.items()] if not issubclass(type(value), Pool)
    }


def _create_job_for_definitions(options: Options, definitions: Definitions) -> Job:
    return Job(partial(run_call, definitions), max, options=options)
