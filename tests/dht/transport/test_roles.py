"""Which role may send which message: a table of all messages."""

from __future__ import annotations

import msgspec
import pytest

from map_reduce.dht.transport.roles import Caller, Role, explain_denial, normalize_host
from map_reduce.messages import (
    MESSAGES,
    BlockParts,
    BlockRef,
    BuildBlocks,
    CancelJob,
    CheckFunctions,
    GetJob,
    Message,
    Ping,
    PutChunk,
    ReleaseJob,
    Request,
    SubmitJob,
    names,
)
from map_reduce.messages.identifiers import DIGEST_BYTES, Address, Member

JOB = "0123456789abcdef" * 4
CLIENT = Caller(Role.CLIENT, "bob", frozenset())
NODE = Caller(Role.NODE, "n1", frozenset({"10.0.0.5", "n1.example"}))

CLIENTS_ASK = {
    *("GetCluster", "GetNeighbours", "FindSuccessor", "GetNode", "Ping"),
    *("GetRingView", "GetArcs", "CompareArc", "GetReplica", "GetRecord", "ListRecords"),
    *("CheckFunctions", "GetCheck", "CheckFiles", "PutChunk", "GetChunk"),
    *(
        "SubmitJob",
        "GetJob",
        "GetTasks",
        "CancelJob",
        "ReleaseJob",
        "MarkFetched",
        "CleanUpWorkers",
    ),
    *("SendLoopOrders", "GetLoopEvents", "GetLoopData", "KeepLoopAlive", "AwaitLoopResultsCached"),
    *("UseCachedLoopData", "BuildBlocks", "KeepPartsAlive"),
    *("ListPastJobs", "GetPastJobs", "GetOutput", "GetPackages"),
    *("FindCached", "FindOutdated", "ListCacheGroups", "DeleteCacheGroups"),
    *("ReadCached", "DeleteCached", "GetCacheState"),
}
"""The messages that clients can send, repeated here so that any addition is deliberate."""


def blank(kind: type[Message]) -> Message:
    """Return a message of this type with placeholder fields."""
    fields: dict[str, object] = dict.fromkeys(kind.__struct_fields__)
    right = {
        "job_id": JOB,
        "check_id": names.check(JOB, 0),
        "ref": ref_of(f"{JOB}/input/0"),
        "rows": (),
        "blocks": (),
    }
    fields.update({name: value for name, value in right.items() if name in fields})
    return kind(**fields)


def ref_of(name: str, digest: bytes = bytes(DIGEST_BYTES)) -> BlockRef:
    return BlockRef(name, 1, digest)


@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
def test_client_can_send_only_client_requests(kind: type[Message]) -> None:
    reason = explain_denial(CLIENT, Request("", None, blank(kind)))
    if kind.__name__ in CLIENTS_ASK:
        assert reason is None
    else:
        assert reason is not None
        assert "client bob" in reason


@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
def test_client_cannot_claim_to_be_ring_member(kind: type[Message]) -> None:
    sender = Member(Address("10.0.0.5", 1), 1)
    assert "not a member" in str(explain_denial(CLIENT, Request("", sender, blank(kind))))


@pytest.mark.parametrize("kind", MESSAGES, ids=lambda kind: kind.__name__)
def test_node_can_claim_only_hosts_in_its_certificate(kind: type[Message]) -> None:
    for host in ("10.0.0.5", "N1.example"):
        assert explain_denial(NODE, Request("", Member(Address(host, 1), 1), blank(kind))) is None
    for host in ("10.0.0.6", "n2.example", "127.0.0.1", ""):
        reason = explain_denial(NODE, Request("", Member(Address(host, 1), 1), blank(kind)))
        assert "n1 is not for" in str(reason)


@pytest.mark.parametrize("kind", ["map", "result"])
def test_client_cannot_store_task_outputs(kind: str) -> None:
    name = f"{JOB}/{kind}/0.0.0"
    body = PutChunk(ref_of(name), 0, b"x")
    assert name in str(explain_denial(CLIENT, Request("", None, body)))
    assert explain_denial(NODE, Request("", None, body)) is None


@pytest.mark.parametrize("order", [1, -1])
def test_client_cannot_use_task_outputs_in_block_assembly(order: int) -> None:
    block, part = (ref_of(f"{JOB}/result/0.0.0"), ref_of(f"{JOB}/kept/0"))[::order]
    body = BuildBlocks("order", (BlockParts(block, ((part, ()),)),))
    assert "cannot store" in str(explain_denial(CLIENT, Request("", None, body)))


PATHS = ("", "/", "..", "../..", "/etc")
STRANGE = (*PATHS, "a", JOB[1:], JOB.upper(), f"{JOB}\n", "a" * 65, "0" * 9999)


@pytest.mark.parametrize("name", STRANGE)
@pytest.mark.parametrize("kind", [SubmitJob, GetJob, CancelJob, ReleaseJob])
def test_client_request_with_invalid_job_id_is_denied(kind: type[Message], name: str) -> None:
    """An unchecked id could match several jobs, be used as a path, or consume excessive memory."""
    body = msgspec.structs.replace(blank(kind), job_id=name)
    assert "not the id of a job" in str(explain_denial(CLIENT, Request("", None, body)))


@pytest.mark.parametrize("name", [*STRANGE, JOB, f"check-{JOB}-", f"check-{JOB}-1/..", "check-x-1"])
def test_client_request_with_invalid_check_id_is_denied(name: str) -> None:
    body = msgspec.structs.replace(blank(CheckFunctions), check_id=name)
    assert "not the id of a check" in str(explain_denial(CLIENT, Request("", None, body)))


@pytest.mark.parametrize(
    "name", [*STRANGE, f"{JOB}/", f"{JOB}/ÿ", f"{JOB}/\0", f"{JOB}/{'n' * 65}", f"x/{JOB}"]
)
def test_client_upload_with_invalid_block_name_is_denied(name: str) -> None:
    body = PutChunk(ref_of(name), 0, b"x")
    assert "not the name of a block" in str(explain_denial(CLIENT, Request("", None, body)))


@pytest.mark.parametrize("digest", [b"", bytes(DIGEST_BYTES + 1), bytes(1 << 20)])
def test_client_upload_with_invalid_digest_is_denied(digest: bytes) -> None:
    body = PutChunk(ref_of(f"{JOB}/input/0", digest), 0, b"x")
    assert "digest" in str(explain_denial(CLIENT, Request("", None, body)))


def test_client_can_store_specification_functions_and_input() -> None:
    own = (names.specification(JOB), names.functions(JOB), names.input_block(JOB, 10**9, 9))
    for name in own:
        assert explain_denial(CLIENT, Request("", None, PutChunk(ref_of(name), 0, b"x"))) is None


def test_sender_host_is_not_checked_without_certificate() -> None:
    anybody = Caller(Role.NODE, "x")
    assert explain_denial(anybody, Request("", Member(Address("anywhere", 1), 1), Ping())) is None


@pytest.mark.parametrize(
    ("host", "plain"),
    [("::0001", "::1"), ("Node1.Example.", "node1.example"), ("127.0.0.1", "127.0.0.1")],
)
def test_host_names_are_normalized(host: str, plain: str) -> None:
    assert normalize_host(host) == plain
