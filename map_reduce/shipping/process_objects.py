"""Pickles process-local objects, such as locks, so that workers create new ones."""

from __future__ import annotations

import contextlib
import contextvars
import copyreg
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import Any

from map_reduce.pickling import rebuild
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.pickler import DeferredCall

_GENERATORS = frozenset(
    (
        ("random", "Random"),
        ("numpy.random._generator", "Generator"),
        ("numpy.random.mtrand", "RandomState"),
        ("torch._C", "Generator"),
    )
)


def list_generator_types() -> tuple[type, ...]:
    """Return the random generator types that are already imported."""
    names = {
        "random": ("Random",),
        "numpy.random": ("Generator", "RandomState", "BitGenerator"),
        "torch": ("Generator",),
    }
    kinds = (
        getattr(sys.modules.get(module), name, None) for module in names for name in names[module]
    )
    return tuple(kind for kind in kinds if isinstance(kind, type))


def reseed_generator(value: Any) -> DeferredCall | None:
    """Return a deferred call that creates a freshly seeded generator of the same type as ``value``.

    Otherwise all workers would draw the same numbers. Returns None if ``value`` is not a random
    generator. This applies only to global variables, whose generators lose even an explicit seed.
    """
    kind = type(value)
    if (kind.__module__, kind.__name__) not in _GENERATORS:
        return None
    if hasattr(value, "bit_generator"):
        return DeferredCall(rebuild.make_numpy_generator, (kind, type(value.bit_generator)))
    return DeferredCall(rebuild.make_seeded_generator, (kind,))


def reduce_copied_generator(generator: Any) -> Any:
    """Reduce a random generator, so that each copy gets a new seed unless the user has set one."""
    from map_reduce.pickling import generators

    is_unseeded = generators.needs_new_seed(generator)
    finish = generators.renew_seed if is_unseeded else generators.keep_state
    return finish, (_Reduced(generator.__reduce_ex__(PROTOCOL)),)


class _Reduced:
    """Pickles as the object whose ``__reduce__`` has returned ``reduced``."""

    def __init__(self, reduced: Any) -> None:
        self._reduced = reduced

    def __reduce__(self) -> Any:
        return self._reduced


def _reduce_context_variable(variable: contextvars.ContextVar[Any]) -> Any:
    empty_context = contextvars.Context()
    values = {}
    with contextlib.suppress(LookupError):
        values["default"] = empty_context.run(variable.get)
    with contextlib.suppress(LookupError):
        values["value"] = variable.get()
    return rebuild.make_context_variable, (variable.name, values)


def _reduce_weak_dict(container: Any) -> Any:
    return type(container), (), [*container.items()], None, None, rebuild.fill_weak


def _reduce_weak_proxy(proxy: Any) -> Any:
    return weakref.proxy, (proxy.__init__.__self__,)


def reduce_thread_local(local: Any) -> Any:
    return copyreg.__newobj__, (type(local),), vars(local)  # type: ignore[attr-defined]


def _reduce_thread_pool(pool: Any) -> Any:
    if sys.version_info >= (3, 14):
        context = pool._create_worker_context()
        initializer = (context.initializer, context.initargs)
    else:
        initializer = (pool._initializer, pool._initargs)
    return type(pool), (pool._max_workers, pool._thread_name_prefix, *initializer)


def _reduce_process_pool(pool: Any) -> Any:
    return type(pool), (pool._max_workers, None, pool._initializer, pool._initargs)


def _reduce_connection_pool(pool: Any) -> Any:
    """Pickle an SQLAlchemy connection pool without its connections."""
    return pool.recreate().__reduce_ex__(PROTOCOL)


_REDUCERS: Mapping[type, Callable[[Any], Any]] = {
    type(threading.Lock()): lambda lock: (threading.Lock, ()),
    type(threading.RLock()): lambda lock: (threading.RLock, ()),
    threading.local: reduce_thread_local,
    contextvars.ContextVar: _reduce_context_variable,
    weakref.ReferenceType: lambda reference: (rebuild.make_weak_reference, (reference(),)),
    weakref.ProxyType: _reduce_weak_proxy,
    weakref.CallableProxyType: _reduce_weak_proxy,
    weakref.WeakSet: lambda container: (
        weakref.WeakSet,
        (),
        [*container],
        None,
        None,
        rebuild.fill_weak,
    ),
    weakref.WeakKeyDictionary: _reduce_weak_dict,
    weakref.WeakValueDictionary: _reduce_weak_dict,
}
"""Pickle reducers for process-local objects, by type.

Each worker gets a new object of the same type, as it would after a fork. Locks are unlocked.
"""


def _reduce_own_pool(pool: Any) -> Any:
    """Pickle a ``Pool`` as an inactive instance.

    A global variable, such as DEAP's toolbox, can refer to the pool.
    """
    return object.__new__, (type(pool),)


_POOLS = {
    ("map_reduce.client.pool", "Pool"): _reduce_own_pool,
    ("map_reduce.client.executors.pool", "ServerPool"): _reduce_own_pool,
    ("concurrent.futures.thread", "ThreadPoolExecutor"): _reduce_thread_pool,
    ("concurrent.futures.process", "ProcessPoolExecutor"): _reduce_process_pool,
    ("sqlalchemy.pool.impl", "QueuePool"): _reduce_connection_pool,
    ("sqlalchemy.pool.impl", "NullPool"): _reduce_connection_pool,
    ("sqlalchemy.pool.impl", "SingletonThreadPool"): _reduce_connection_pool,
}
"""Pickle reducers for pools, keyed by (module, class name) because the module may not be loaded."""


def process_object_reducers() -> Mapping[type, Callable[[Any], Any]]:
    """Return the pickle reducers for process-local objects, keyed by type."""
    loaded = {
        getattr(sys.modules[module], name): make
        for (module, name), make in _POOLS.items()
        if module in sys.modules
    }
    return {**_REDUCERS, **loaded}
