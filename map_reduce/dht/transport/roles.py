"""Decide which caller may send which request.

Before a node decodes any bytes of a caller, the caller has proved that it belongs to the
cluster, and its role. A **client** submits jobs and reads their results; its functions run in
worker processes. A **node** is a member of the ring: it keeps blocks and records, runs attempts,
and other nodes trust its reports.

The base of each message says which role may send it (``messages/base.py``).
"""

from __future__ import annotations

import enum
import ipaddress
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.messages import (
    AttendLoop,
    AwaitLoopAnswers,
    BlockRef,
    BuildBlocks,
    CancelJob,
    CheckFunctions,
    ClientRequest,
    GetJob,
    GetLoopData,
    GetLoopEvents,
    GetTasks,
    MarkFetched,
    OrderLoop,
    PutPiece,
    ReleaseJob,
    Request,
    SubmitJob,
    TakeLoopData,
    names,
)
from map_reduce.messages.identifiers import DIGEST_BYTES

WARN_DAYS = 14
"""Nodes warn this many days before a certificate expires."""

_ABOUT_A_JOB = (
    *(SubmitJob, GetJob, GetTasks, CancelJob, ReleaseJob, MarkFetched),
    *(OrderLoop, TakeLoopData, GetLoopEvents, GetLoopData, AttendLoop, AwaitLoopAnswers),
)


class Role(enum.Enum):
    """The role of a process in a cluster. Certificates contain the values."""

    NODE = "node"
    CLIENT = "client"


class Caller(NamedTuple):
    """The proved identity of a process that sends a request.

    ``hosts`` are the addresses and names at which it can be a node. None means any: within one
    process, or among the processes of one user on one machine.
    """

    role: Role
    name: str
    hosts: frozenset[str] | None = None

    def __str__(self) -> str:
        return f"{self.role.value} {self.name}"

    def may_be_at(self, host: str) -> bool:
        """Whether it may claim to listen at this host."""
        return self.hosts is None or normalize_host(host) in self.hosts


def normalize_host(host: str) -> str:
    """A host in the form in which hosts are compared."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host.lower().rstrip(".")


def explain_denial(caller: Caller, request: Request) -> str | None:
    """Why the caller may not send this request, for people; None if it may."""
    body = request.body
    sender = request.sender
    if caller.role is Role.NODE:
        if sender is not None and not caller.may_be_at(sender.address.host):
            return f"the certificate of {caller} is not for {sender.address.host}"
        return None
    if sender is not None:
        return f"{caller} is not a member of the ring"
    if not isinstance(body, ClientRequest):
        return f"only nodes can send {type(body).__name__}, and {caller} is not a node"
    if isinstance(body, PutPiece):
        return _block_refusal(body.ref)
    if isinstance(body, BuildBlocks):
        refs = (ref for block in body.blocks for ref in (block.ref, *dict(block.parts)))
        return next(filter(None, map(_block_refusal, refs)), None)
    if isinstance(body, _ABOUT_A_JOB):
        return (
            None if names.is_job_id(body.job_id) else f"{body.job_id[:80]!r} is not the id of a job"
        )
    if isinstance(body, CheckFunctions) and not names.is_check_id(body.check_id):
        return f"{body.check_id[:80]!r} is not the id of a check"
    return None


def with_caller_name(request: Request, caller: Caller) -> Request:
    """The request, with the name in the caller's certificate if it says who sends it."""
    if not isinstance(request.body, CancelJob):
        return request
    has_certificate = caller.hosts is not None
    return replace(request, body=replace(request.body, by=caller.name if has_certificate else ""))


def _block_refusal(ref: BlockRef) -> str | None:
    """Why a client may not store such a block, for people; None if it may."""
    if not names.is_block(ref.name) or len(ref.digest) != DIGEST_BYTES:
        return f"{ref.name[:80]!r} is not the name of a block, or its digest is invalid"
    if names.is_task_output(ref.name):
        return f"clients cannot store {ref.name!r}"
    return None
