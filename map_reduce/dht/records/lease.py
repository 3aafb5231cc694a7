"""Defines the lease that allows only one master at a time to write a job's state.

The value of a job's record is a :class:`Lease`. It contains an epoch, the master of that epoch, how
long other nodes should wait before they take over, and a payload. The functions in this module
build changes for :meth:`~map_reduce.dht.records.paxos.Proposer.compare_and_set`. None of them
depends on the time.

- **A takeover** increments the epoch, but only if the epoch is still the one that the candidate
  saw. If two candidates compete, one wins and the other finds a different epoch. Any node can take
  over at any time, and ``lease_s`` only says how long it should wait. Clock drift can cause a
  needless takeover, but never two masters that both commit.
- **Fencing.** A master writes through :func:`make_fenced_update` with its epoch, which has no
  effect if the record has a different epoch. A paused master that resumes after a takeover can
  still compute and send messages, but none of its commits are accepted. The same rule applies
  outside records: every message from a master carries its epoch, and a node rejects epochs below
  the highest it has seen.
- **The job's other records** (the shards of its ledger) use the same epoch. Before a new master
  reads a shard, it *seals* the shard with :func:`seal_record`, which writes the new epoch to it. No
  earlier master can then write to the shard, so the value that the new master reads is final.

After an ``Undecided`` error, read the record to find out who the master is.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import Member

ValueChange = Callable[[bytes | None], bytes | None]


class Lease(msgspec.Struct, frozen=True, array_like=True):
    """The value of a record that a master owns. Epoch 0 means that there has been no master yet."""

    epoch: int = 0
    master: Member | None = None
    # The duration of the lease. Another node waits this long after seeing this version before it
    # takes over. The value affects only liveness, not safety.
    lease_s: float = 0.0
    payload: bytes = b""

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, value: bytes | None) -> Lease:
        """Decode a record's value. Return an empty lease if the record was never written.

        Raises:
            ProtocolError: the value is not a lease.
        """
        if value is None:
            return cls()
        try:
            return msgpack_decoder(cls).decode(value)
        except NOT_DECODABLE as error:
            raise ProtocolError(f"a lease cannot be read from a record: {error}") from error


def _wrap_lease_update(change: Callable[[Lease], Lease | None]) -> ValueChange:
    """Wrap a lease update as an update of the record's bytes. Returning None means no change."""

    def change_value(value: bytes | None) -> bytes | None:
        lease = change(Lease.decode(value))
        return None if lease is None else lease.encode()

    return change_value


def take_over_lease(seen_epoch: int, me: Member, lease_s: Callable[[float], float]) -> ValueChange:
    """Return a change that makes ``me`` the next master, if the epoch is still ``seen_epoch``.

    Args:
        lease_s: returns the duration of the new lease, given the duration of the previous lease.
    """

    def change(lease: Lease) -> Lease | None:
        if lease.epoch != seen_epoch:
            return None
        return Lease(seen_epoch + 1, me, lease_s(lease.lease_s), lease.payload)

    return _wrap_lease_update(change)


def make_fenced_update(
    epoch: int, payload: Callable[[bytes], bytes], lease_s: float | None = None
) -> ValueChange:
    """Return a change that updates the payload and renews the lease, if ``epoch`` is current."""

    def change(lease: Lease) -> Lease | None:
        if lease.epoch != epoch:
            return None
        duration_s = lease.lease_s if lease_s is None else lease_s
        return Lease(epoch, lease.master, duration_s, payload(lease.payload))

    return _wrap_lease_update(change)


def seal_record(epoch: int, me: Member) -> ValueChange:
    """Return a change that stops masters older than ``epoch`` from writing to a job's record."""
    return _wrap_lease_update(
        lambda lease: Lease(epoch, me, 0.0, lease.payload) if lease.epoch < epoch else None
    )


def write_as_owner(epoch: int, me: Member, payload: bytes) -> ValueChange:
    """Return a change that replaces a shard's payload, unless a later master has sealed the shard.

    The caller must be a master that knows the old payload, because it either sealed the record or
    is the job's first master.
    """
    return _wrap_lease_update(
        lambda lease: Lease(epoch, me, 0.0, payload) if lease.epoch <= epoch else None
    )


def resign_lease(epoch: int, me: Member) -> ValueChange:
    """Return a change that releases the lease, so that other nodes need not wait for its expiry."""
    return _wrap_lease_update(
        lambda lease: (
            Lease(epoch, None, 0.0, lease.payload)
            if (lease.epoch, lease.master) == (epoch, me)
            else None
        )
    )


def change_payload(payload: Callable[[bytes], bytes | None]) -> ValueChange:
    """Return a change that updates the payload without holding the lease.

    If ``payload`` returns None, the record is left unchanged. This is for updates that any member
    of the cluster can make, such as cancelling a job. The master must preserve such updates when it
    writes its own payload.
    """

    def change(lease: Lease) -> Lease | None:
        new = payload(lease.payload)
        return None if new is None else Lease(lease.epoch, lease.master, lease.lease_s, new)

    return _wrap_lease_update(change)
