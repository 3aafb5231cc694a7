"""Authorizes requests according to the caller's role.

A node decodes a caller's requests only after the caller has proved its role and its membership of
the cluster. A **client** submits jobs and reads their results, and its functions run in worker
processes. A **node** is a member of the ring. It stores blocks and records and runs attempts, and
other nodes trust its reports.

A message's base class determines which role can send it (``messages/base.py``).
"""

from __future__ import annotations

import enum
import ipaddress
from typing import NamedTuple

from msgspec.structs import replace

from map_reduce.messages import (
    AwaitLoopResultsCached,
    BlockRef,
    BuildBlocks,
    CancelJob,
    CheckFunctions,
    CleanUpWorkers,
    ClientRequest,
    GetJob,
    GetLoopData,
    GetLoopEvents,
    GetTasks,
    KeepLoopAlive,
    MarkFetched,
    PutChunk,
    ReleaseJob,
    Request,
    SendLoopOrders,
    SubmitJob,
    UseCachedLoopData,
    names,
)
from map_reduce.messages.identifiers import DIGEST_BYTES

WARN_DAYS = 14
"""Nodes warn this many days before a certificate expires."""

_JOB_REQUESTS = (
    *(SubmitJob, GetJob, GetTasks, CancelJob, ReleaseJob, MarkFetched, CleanUpWorkers),
    *(
        SendLoopOrders,
        UseCachedLoopData,
        GetLoopEvents,
        GetLoopData,
        KeepLoopAlive,
        AwaitLoopResultsCached,
    ),
)


class Role(enum.Enum):
    """The role of a process in a cluster. The values are stored in certificates."""

    NODE = "node"
    CLIENT = "client"


class Caller(NamedTuple):
    """The authenticated identity of the process that sent a request.

    ``hosts`` contains the IP addresses and host names at which it can act as a node. None allows
    any host, and is used within one process, or among one user's processes on one machine.
    """

    role: Role
    name: str
    hosts: frozenset[str] | None = None

    def __str__(self) -> str:
        return f"{self.role.value} {self.name}"

    def is_authorized_for_host(self, host: str) -> bool:
        """Return whether this caller is allowed to act as a node at ``host``."""
        return self.hosts is None or normalize_host(host) in self.hosts


def normalize_host(host: str) -> str:
    """Return the canonical form of an IP address or host name, for comparisons."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        return host.lower().rstrip(".")


def explain_denial(caller: Caller, request: Request) -> str | None:
    """Return a human-readable reason to deny the request, or None if it is allowed."""
    body = request.body
    sender = request.sender
    if caller.role is Role.NODE:
        if sender is not None and not caller.is_authorized_for_host(sender.address.host):
            return f"the certificate of {caller} is not for {sender.address.host}"
        return None
    if sender is not None:
        return f"{caller} is not a member of the ring"
    if not isinstance(body, ClientRequest):
        return f"only nodes can send {type(body).__name__}, and {caller} is not a node"
    if isinstance(body, PutChunk):
        return _explain_block_denial(body.ref)
    if isinstance(body, BuildBlocks):
        refs = (ref for block in body.blocks for ref in (block.ref, *dict(block.parts)))
        return next(filter(None, map(_explain_block_denial, refs)), None)
    if isinstance(body, _JOB_REQUESTS):
        if names.is_job_id(body.job_id):
            return None
        return f"{body.job_id[:80]!r} is not the id of a job"
    if isinstance(body, CheckFunctions) and not names.is_check_id(body.check_id):
        return f"{body.check_id[:80]!r} is not the id of a check"
    return None


def with_caller_name(request: Request, caller: Caller) -> Request:
    """Set a CancelJob request's ``by`` field to the name in the caller's certificate.

    The field is cleared if the caller has no certificate. Other requests are returned unchanged.
    """
    if not isinstance(request.body, CancelJob):
        return request
    has_certificate = caller.hosts is not None
    return replace(request, body=replace(request.body, by=caller.name if has_certificate else ""))


def _explain_block_denial(ref: BlockRef) -> str | None:
    """Return a human-readable reason why a client may not store this block, or None if it may."""
    if not names.is_block(ref.name) or len(ref.digest) != DIGEST_BYTES:
        return f"{ref.name[:80]!r} is not the name of a block, or its digest is invalid"
    if names.is_task_output(ref.name):
        return f"clients cannot store {ref.name!r}"
    return None
