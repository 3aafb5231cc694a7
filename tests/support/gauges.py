"""A fake of the memory gauge that decides when a task spills."""

import sys


class UnboundedGauge:
    """A memory gauge that never triggers a spill."""

    bound_bytes = sys.maxsize

    def limit_growth(self, growth_bytes_max: int) -> None:
        pass

    def is_over(self) -> bool:
        return False

    def should_spill_after(self, pickled_bytes: int) -> bool:
        return False

    def has_headroom(self) -> bool:
        return True

    def record_spill(self) -> None:
        pass

    def growth(self) -> float:
        return 0.0
