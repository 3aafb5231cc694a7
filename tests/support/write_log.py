"""Records the calls of a ``write`` in a file, including those of failed and lost attempts."""

import json
import os
from itertools import chain


class WriteLog:
    def __init__(self, path):
        self.path = path
        path.touch()

    def writer(self, check=lambda batch: None):
        """Return a function that logs each batch for which ``check`` passes, and returns it."""
        path = self.path

        def insert(batch):
            check(batch)
            with open(path, "a") as file:
                file.write(json.dumps(batch) + "\n")
            return batch

        return insert

    @property
    def items(self):
        """The sorted items of all successful calls."""
        return sorted(flatten(map(json.loads, self.path.read_text().splitlines())))


def flatten(batches):
    return [*chain.from_iterable(batches)]


def reject(bad, error=ValueError):
    """Return a check that fails for each batch with a bad item."""

    def check(batch):
        if not set(bad).isdisjoint(batch):
            raise error("a bad item")

    return check


def is_first_time(marker):
    """Return True for only one caller in any process, which creates the file ``marker``."""
    try:
        os.close(os.open(marker, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


def fail_at_first(item, marker, error=OSError):
    """Return a check that fails for batches with ``item``, until the item has failed on its own."""

    def check(batch):
        if item in batch and not marker.exists():
            if len(batch) == 1:
                marker.touch()
            raise error("a short outage")

    return check
