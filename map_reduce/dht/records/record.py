"""Defines how a record is named and created.

**A record begins without a race.** A *birth certificate* names the first members, and the job's id
is the certificate's hash. So a node with the id and a matching certificate knows the first members,
whichever node sent them. Two clients cannot create one record with different members, and creating
it twice has no effect. No message is sent: a record exists as soon as its name is known, with no
value, in epoch 0.
"""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.messages.base import NOT_DECODABLE, msgpack_decoder
from map_reduce.messages.identifiers import Member, sha256
from map_reduce.messages.records import Config, RecordState


class Record(NamedTuple):
    """A record's name and its first members: enough to find the current members."""

    name: str
    members: Config
    first: Member | None = None  # see Birth

    @property
    def initial_state(self) -> RecordState:
        """The state of the record before its first write."""
        return RecordState(None, (self.members,), 0, 0, (), born=self.members)

    @property
    def buried(self) -> RecordState:
        """The state of a record that was deleted so long ago that only its name is remembered."""
        return msgspec.structs.replace(self.initial_state, deleted=True)


class Birth(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """The birth certificate from which a job's id and the first members of its records follow. Its
    encoding is stored and hashed, so its fields must not change."""

    about: bytes  # a digest of the job's specification
    nonce: bytes  # at least 16 random bytes, drawn by the client
    members: Config
    first: Member | None = None  # a process that can write first without asking for promises

    @cached_property
    def name(self) -> str:
        """The job's id: SHA-256 of the certificate, in hexadecimal."""
        return sha256(self.encode()).hexdigest()

    def record(self, label: str = "") -> Record:
        """One of the job's records; all of them start with the same members."""
        if label:
            return Record(f"{self.name}/{label}", self.members)
        return Record(self.name, self.members, self.first)

    def encode(self) -> bytes:
        if self.first is None:  # as in data folders of version 0.1.0: the name is a hash of this
            return msgspec.msgpack.encode((self.about, self.nonce, self.members))
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes, name: str) -> Birth:
        """The certificate of ``name``, from bytes of any origin.

        Raises:
            ProtocolError: the bytes are not that certificate.
        """
        try:
            birth = msgpack_decoder(cls).decode(data)
        except NOT_DECODABLE as error:
            raise ProtocolError(
                f"the birth certificate of {name} cannot be read: {error}"
            ) from error
        if birth.name != name:
            raise ProtocolError(
                f"the birth certificate that was sent for {name} belongs to another record"
            )
        members = birth.members
        if not members or len(set(members)) != len(members):
            raise ProtocolError(
                f"the birth certificate of {name} names no member, or names one twice"
            )
        return birth
