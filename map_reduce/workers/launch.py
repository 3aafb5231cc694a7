"""Defines the launch settings of worker processes.

``interpreter.py`` starts the processes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.workers.confinement import DEFAULT_LIMITS, Limits
from map_reduce.workers.user import WorkerUser


class LaunchSettings(NamedTuple):
    """The launch settings shared by all worker processes of a pool.

    Attributes:
        node: the node's address, for error messages.
        scratch: an existing folder for the workers' files.
        niceness: lowers the workers' priority, so that the machine's daemons stay responsive while
            workers compute. It costs nothing on an idle machine.
        variables: environment variables to pass to user code even if they look like secrets.
        user: the user to run workers as, or None for the node's user.
        own_variables: extra environment variables that are set for the workers but not for the
            node.
        restore_scratch: recreates ``scratch`` if it was deleted.
    """

    node: str
    hash_seed: int
    scratch: Path
    niceness: int = 5
    limits: Limits = DEFAULT_LIMITS
    variables: frozenset[str] = frozenset()
    user: WorkerUser | None = None
    own_variables: tuple[tuple[str, str], ...] = ()
    restore_scratch: Callable[[], None] = lambda: None

    def environment(self) -> Mapping[str, str]:
        """Return the environment for a new worker or fork server."""
        # Imported lazily, because only nodes need it.
        from map_reduce.workers.interpreter import worker_environment

        user_variables = {} if self.user is None else self.user.environment
        return worker_environment(
            self.hash_seed, self.variables, {**user_variables, **dict(self.own_variables)}
        )

    def as_user(self) -> Mapping[str, Any]:
        """Return the ``Popen`` keyword arguments that select the workers' user."""
        if self.user is None:
            return {}
        return {"user": self.user.uid, "group": self.user.gid, "extra_groups": []}

    def arguments(self) -> tuple[str, ...]:
        """Return a worker's command-line arguments, which ``workers/child/worker.py`` parses."""
        return self.node, str(self.niceness), *map(str, self.limits)
