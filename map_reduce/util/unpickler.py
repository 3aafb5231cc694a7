"""An unpickler for pickles that name the same class many times."""

from __future__ import annotations

import pickle
from functools import cache
from typing import Any


class CachingUnpickler(pickle.Unpickler):
    """Looks up each class only once per pickle.

    The C extension writes no memo, so each date names its class (``native/dates.h``). Importing
    that class takes about half of the time to load the date.
    """

    def load(self) -> Any:
        self.find_class = cache(self.find_class)  # type: ignore[method-assign]
        try:
            return super().load()
        finally:
            # Break the reference cycle, which would keep the loaded objects alive in the memo.
            del self.find_class
