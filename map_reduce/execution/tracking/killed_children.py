"""Asks the node whether to repeat a call whose child process was killed.

This is the worker's side of ``workers/pool/second_tries.py``, which explains the protocol.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from queue import SimpleQueue

from map_reduce.execution.diagnostics.error_causes import is_killed_child
from map_reduce.messages.work import ChildKilled, SecondTryEnded, SecondTryReply
from map_reduce.system.machine import has_had_large_child
from map_reduce.util.user_warnings import warn

WARNING = (
    "processes that your function started were killed, apparently because together they needed "
    "more memory than their node has. Their calls were repeated one at a time. To avoid repeated "
    "calls, set Options(workers_per_node=…), or concurrency if you use it, to the number of "
    "processes that fit in memory"
)

# The ids are unique in the process, because a reply can be received after its attempt has ended.
_request_ids = itertools.count(1)


class KilledChildren:
    """An attempt's requests for second tries.

    Attributes:
        send: sends a message to the node. If it is None, as in inline mode, no call is repeated.
    """

    def __init__(self) -> None:
        self.send: Callable[[ChildKilled | SecondTryEnded], None] | None = None
        self._waiting: dict[int, Callable[[bool], object]] = {}
        self._is_trying = False

    @property
    def is_busy(self) -> bool:
        """Whether a second try is waiting or running, so that no other call should start."""
        return self._is_trying or bool(self._waiting)

    def report(self, error: BaseException | None) -> None:
        """Notify the node if the error that ends the attempt is due to a killed child."""
        if self.send is not None and is_killed_child(error):
            self.send(ChildKilled(has_had_large_child()))

    def wait_for_second_try(self, error: BaseException | None) -> bool:
        """Return whether to repeat a failed call. If so, call :meth:`end_second_try` afterwards."""
        # The attempt can have restarted during an earlier second try.
        self.end_second_try(error)
        replies: SimpleQueue[bool] = SimpleQueue()
        # The node limits the wait, and kills this worker if its attempt is stopped.
        return self._request(error, replies.put) and replies.get()

    async def await_second_try(self, error: BaseException | None) -> bool:
        """Like :meth:`wait_for_second_try`, for one of several calls on an event loop."""
        # Imported lazily, because few jobs need asyncio.
        import asyncio

        loop = asyncio.get_running_loop()
        replies: asyncio.Queue[bool] = asyncio.Queue()

        def deliver(is_granted: bool) -> None:
            loop.call_soon_threadsafe(replies.put_nowait, is_granted)

        return self._request(error, deliver) and await replies.get()

    def _request(self, error: BaseException | None, deliver: Callable[[bool], object]) -> bool:
        if self.send is None or not is_killed_child(error):
            return False
        request = next(_request_ids)
        self._waiting[request] = deliver
        self.send(ChildKilled(has_had_large_child(), request))
        return True

    def receive(self, reply: SecondTryReply) -> None:
        """Pass the node's reply to the waiting call. Runs in the worker's watcher thread."""
        if reply.request in self._waiting:
            self._is_trying |= reply.is_granted
            self._waiting.pop(reply.request)(reply.is_granted)

    def end_second_try(self, error: BaseException | None) -> None:
        """Report the outcome of the running second try, if there is one."""
        if self.send is None or not self._is_trying:
            return
        self._is_trying = False
        was_killed = is_killed_child(error)
        self.send(SecondTryEnded(was_killed))
        if not was_killed:
            warn(WARNING, subject="memory pressure")
