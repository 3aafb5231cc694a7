"""A job's results on their way to the functions of later jobs.

The script holds the bytes that the reduce tasks have written, and sends them with the functions.
Only the workers make a dict of them. If the script reads the results, it makes the dict, too. From
then on that dict is sent, because the script can have changed its values.
"""

from __future__ import annotations

import threading
from collections.abc import ItemsView, Iterator, Mapping, Sequence, ValuesView
from typing import Any

from map_reduce.client.shipping import unpickle_next
from map_reduce.pickling.results import dict_from


class Broadcast(Mapping[Any, Any]):
    """The results of a job, as a mapping that becomes a dict when it is unpickled.

    Args:
        parts: the bytes of each task's results, and how many results they are.
    """

    def __init__(self, parts: Sequence[tuple[bytes, int]], job_id: str) -> None:
        self._held: Sequence[tuple[bytes, int]] | dict[Any, Any] = parts
        self._job_id = job_id
        self._lock = threading.Lock()

    def as_dict(self) -> dict[Any, Any]:
        """Return the results, always in the same dict. Raises UserCodeError."""
        with self._lock:
            if not isinstance(self._held, dict):
                self._held = dict_from(self._held, self._job_id, unpickle_next)
            return self._held

    def __getitem__(self, key: Any) -> Any:
        return self.as_dict()[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.as_dict())

    def __len__(self) -> int:
        held = self._held
        return len(held) if isinstance(held, dict) else sum(records for _, records in held)

    def items(self) -> ItemsView[Any, Any]:
        return self.as_dict().items()

    def values(self) -> ValuesView[Any]:
        return self.as_dict().values()

    def __repr__(self) -> str:
        return f"<Broadcast of job {self._job_id}: {len(self):,} results>"

    def __reduce__(self) -> tuple[Any, ...]:
        held = self._held
        if isinstance(held, dict):
            return dict, (), None, None, iter(held.items())
        return dict_from, (held, self._job_id)
