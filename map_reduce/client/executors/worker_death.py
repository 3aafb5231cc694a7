"""Defines the error for a call that kills its worker.

It has its own module because its base class is slow to import.
"""

from __future__ import annotations

from concurrent.futures.process import BrokenProcessPool

from map_reduce.errors import WorkerDiedError


class CallWorkerDiedError(WorkerDiedError, BrokenProcessPool):
    """A call killed its worker process.

    This is also a ``BrokenProcessPool``, so that code written for the standard pool catches it. The
    executor keeps running, however.
    """


# Keep the public class name, because programs log errors by that name.
CallWorkerDiedError.__name__ = WorkerDiedError.__name__
