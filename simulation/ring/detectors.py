"""Failure detectors that are never wrong, for runs that check the invariants after every step."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from map_reduce.dht.ring.failure_detector import FailureDetector
from map_reduce.messages import WitnessReport
from map_reduce.messages.identifiers import Member


class PerfectDetector(FailureDetector):
    """Base class for failure detectors that are never wrong, and ignore reports from peers."""

    def __init__(self) -> None:
        """Skip the base class's initialization, because this detector needs none of its state."""

    def tick(self) -> Collection[Member]:
        return ()

    def record_alive(self, member: Member) -> None: ...

    def failed(self, member: Member, *, refused: bool = False) -> None: ...

    def left(self, member: Member) -> None: ...

    def record_witness_report(self, by: Member, account: WitnessReport) -> None: ...

    def record_refutation(self, member: Member) -> None: ...

    def record_abstention(self, by: Member) -> None: ...

    def has_abstained(self, witness: Member) -> bool:
        return False

    def record_local_problem(self) -> None: ...

    def get_witness_report(self, member: Member) -> WitnessReport:
        return WitnessReport(member, None, failing=False, refused=False, ended=self.ended(member))

    def heard_s(self, member: Member) -> float | None:
        return None

    def silent_since_s(self, member: Member) -> float | None:
        return None

    def is_isolated(self) -> bool:
        return False

    def list_suspects(self) -> tuple[Member, ...]:
        return ()

    def ended(self, member: Member) -> bool:
        """Return whether the member is known to be down."""
        raise NotImplementedError

    def is_suspected(self, member: Member) -> bool:
        return self.ended(member)

    def dead(self, member: Member) -> bool:
        return self.ended(member)

    def filter_live_members(self, members: Iterable[Member]) -> list[Member]:
        return [member for member in members if not self.dead(member)]


class OracleDetector(PerfectDetector):
    """A failure detector that knows of each death immediately, by inspecting the simulation."""

    def __init__(self, is_up: Callable[[Member], bool]) -> None:
        self._is_up = is_up

    def ended(self, member: Member) -> bool:
        return not self._is_up(member)

    suspects = dead = ended
