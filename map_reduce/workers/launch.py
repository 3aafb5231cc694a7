"""Defines the settings with which worker processes start.

``interpreter.py`` starts the interpreters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.workers.confinement import DEFAULT_LIMITS, Limits
from map_reduce.workers.user import WorkerUser


class LaunchSettings(NamedTuple):
    """The settings with which all worker processes of a pool start.

    ``niceness`` lowers the workers' priority, so that the daemons on the machine stay responsive
    while workers compute. On an idle machine it costs nothing.
    """

    node: str  # its address, for messages
    hash_seed: int
    scratch: Path  # an existing folder
    niceness: int = 5
    limits: Limits = DEFAULT_LIMITS
    variables: frozenset[str] = frozenset()  # that user code gets although they look like secrets
    user: WorkerUser | None = None  # None: the node's user
    own_variables: tuple[tuple[str, str], ...] = ()  # that the node itself does not have
    restore_scratch: Callable[[], None] = lambda: None  # recreates ``scratch`` if it was deleted

    def environment(self) -> Mapping[str, str]:
        """The environment of an interpreter that starts now."""
        from map_reduce.workers.interpreter import worker_environment  # late: only nodes need it

        user_variables = {} if self.user is None else self.user.environment
        return worker_environment(
            self.hash_seed, self.variables, {**user_variables, **dict(self.own_variables)}
        )

    def as_user(self) -> Mapping[str, Any]:
        """The arguments of ``Popen`` that set the user."""
        if self.user is None:
            return {}
        return {"user": self.user.uid, "group": self.user.gid, "extra_groups": []}

    def arguments(self) -> tuple[str, ...]:
        """The command line of a worker process, which ``workers/child/worker.py`` reads."""
        return self.node, str(self.niceness), *map(str, self.limits)
