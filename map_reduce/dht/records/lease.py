"""Defines the lease that lets one master at a time write for a job.

The value of a job's record is a :class:`Lease`: an epoch, the master of that epoch, how long
others should leave it in place, and the payload. The functions here make changes for
:meth:`~map_reduce.dht.records.paxos.Proposer.compare_and_set`; no decision depends on time.

- **Taking over** raises the epoch by one, and only from the epoch that the candidate saw. Of two
  candidates, one comes first and the other finds a different epoch. Any node can take over at any
  time; ``lease_s`` only says how long it should wait. Clocks that differ cost a needless
  takeover, never two masters that both commit.
- **Fencing.** A master writes by :func:`fenced` with its epoch, which changes nothing if the
  record has another epoch. So a paused master that wakes up after a takeover can compute and
  send, but none of its commits are accepted. The same rule holds outside records: every message
  of a master carries its epoch, and a node refuses messages with a lower epoch than it has seen.
- **Other records of the same job** (the shards of its ledger) use the same epoch. Before a new
  master reads a shard, it *seals* it by :func:`seal_record`, which writes the new epoch there.
  After that, no older master can write to the shard, so the value that it reads is final.

After ``Undecided``, read the record: it names the master.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import Member

ValueChange = Callable[[bytes | None], bytes | None]


class Lease(msgspec.Struct, frozen=True, array_like=True):
    """The value of a record that has a master. Epoch 0 is before the first master."""

    epoch: int = 0
    master: Member | None = None
    lease_s: float = 0.0  # after another node sees this version; for liveness only
    payload: bytes = b""

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, value: bytes | None) -> Lease:
        """The lease in a record's value; an empty one if the record was never written.

        Raises:
            ProtocolError: the value is no lease.
        """
        if value is None:
            return cls()
        try:
            return msgpack_decoder(cls).decode(value)
        except NOT_DECODABLE as error:
            raise ProtocolError(f"a lease cannot be read from a record: {error}") from error


def _changing(change: Callable[[Lease], Lease | None]) -> ValueChange:
    """The change of a record's value for a change of its lease; None leaves it unchanged."""

    def change_value(value: bytes | None) -> bytes | None:
        lease = change(Lease.decode(value))
        return None if lease is None else lease.encode()

    return change_value


def take_over_lease(seen_epoch: int, me: Member, lease_s: Callable[[float], float]) -> ValueChange:
    """Become the master of epoch ``seen_epoch + 1``, unless the epoch has changed.

    Args:
        lease_s: returns the length of the new lease, given that of the previous one.
    """

    def change(lease: Lease) -> Lease | None:
        if lease.epoch != seen_epoch:
            return None
        return Lease(seen_epoch + 1, me, lease_s(lease.lease_s), lease.payload)

    return _changing(change)


def fenced(
    epoch: int, payload: Callable[[bytes], bytes], lease_s: float | None = None
) -> ValueChange:
    """Replace the payload and renew the lease if ``epoch`` is still the current one."""

    def change(lease: Lease) -> Lease | None:
        if lease.epoch != epoch:
            return None
        for_s = lease.lease_s if lease_s is None else lease_s
        return Lease(epoch, lease.master, for_s, payload(lease.payload))

    return _changing(change)


def seal_record(epoch: int, me: Member) -> ValueChange:
    """Fence off all masters before ``epoch`` from another record of the job."""
    return _changing(
        lambda lease: Lease(epoch, me, 0.0, lease.payload) if lease.epoch < epoch else None
    )


def write_as_owner(epoch: int, me: Member, payload: bytes) -> ValueChange:
    """Replace the payload of another record of the job, unless a later master has sealed it.

    Only for a master that has read the old payload: it sealed the record, or is the first master.
    """
    return _changing(lambda lease: Lease(epoch, me, 0.0, payload) if lease.epoch <= epoch else None)


def resign_lease(epoch: int, me: Member) -> ValueChange:
    """Give up the lease, so that other nodes need not wait for its end."""
    return _changing(
        lambda lease: (
            Lease(epoch, None, 0.0, lease.payload)
            if (lease.epoch, lease.master) == (epoch, me)
            else None
        )
    )


def change_payload(payload: Callable[[bytes], bytes | None]) -> ValueChange:
    """Change the payload without being the master; None leaves it unchanged.

    For changes that any member of the cluster can make, such as a job's cancellation. The master
    must keep them when it writes its own payload.
    """

    def change(lease: Lease) -> Lease | None:
        new = payload(lease.payload)
        return None if new is None else Lease(lease.epoch, lease.master, lease.lease_s, new)

    return _changing(change)
