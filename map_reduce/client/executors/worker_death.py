"""Defines the error for a call that kills its worker.

It has its own module because its base class is slow to import.
"""

from __future__ import annotations

from map_reduce.errors import WorkerDiedError

try:
    from concurrent.futures.process import BrokenProcessPool
except RuntimeError:
    # That module cannot be loaded once the interpreter has started to exit. The script has then not
    # imported the class either, so it can only catch the base class.
    from concurrent.futures import BrokenExecutor as BrokenProcessPool  # type: ignore[assignment]

__all__ = ["BrokenProcessPool", "CallWorkerDiedError"]


class CallWorkerDiedError(WorkerDiedError, BrokenProcessPool):
    """A call killed its worker process.

    This is also a ``BrokenProcessPool``, so that code written for the standard pool catches it. The
    executor keeps running, however.
    """


# Keep the public class name, because programs log errors by that name.
CallWorkerDiedError.__name__ = WorkerDiedError.__name__
