"""The Paxos acceptor's replies, and that it persists its state before replying."""

import pytest
from register_cluster import member, replica

from map_reduce.dht.records.paxos import Acceptor, Held, Persist, Reply
from map_reduce.messages import Ping, Rejected
from map_reduce.messages.records import (
    NO_BALLOT,
    AcceptRecord,
    Ballot,
    GetRecord,
    LastAccepted,
    PrepareRecord,
    RecordAccepted,
    RecordConflict,
    RecordState,
)

ME = replica(1, identity=77)
STATE = RecordState(b"value", ((ME,),), 0, 1, ())


def ballot(number, epoch=0, of=1):
    return Ballot(epoch, number, member(of))


@pytest.fixture
def acceptor():
    return Acceptor(ME)


def prepare(number, **options):
    return PrepareRecord("r", ME.identity, ballot(number, **options))


def accept(number, state=STATE):
    return AcceptRecord("r", ME.identity, ballot(number), state)


def test_promise_is_persisted_before_reply(acceptor):
    held = Held("r", ballot(1))
    assert acceptor.handle(prepare(1)) == (Persist(held), Reply(LastAccepted(NO_BALLOT, None)))


def test_accepted_value_is_persisted_before_reply(acceptor):
    held = Held("r", ballot(2), ballot(2), STATE)
    assert acceptor.handle(accept(2)) == (Persist(held), Reply(RecordAccepted()))


def test_lower_ballots_are_rejected_without_write(acceptor):
    acceptor.handle(prepare(5))
    conflict = (Reply(RecordConflict(ballot(5))),)
    assert acceptor.handle(prepare(4)) == conflict
    assert acceptor.handle(accept(4)) == conflict
    acceptor.handle(accept(6))
    assert acceptor.handle(prepare(5)) == (Reply(RecordConflict(ballot(6))),)


def test_ballots_are_ordered_by_epoch_then_number_then_proposer(acceptor):
    acceptor.handle(prepare(1, epoch=1, of=2))
    assert isinstance(acceptor.handle(prepare(99))[-1].message, RecordConflict)
    assert isinstance(acceptor.handle(prepare(1, epoch=1))[-1].message, RecordConflict)
    assert isinstance(acceptor.handle(prepare(1, epoch=1, of=3))[-1].message, LastAccepted)


def test_duplicate_request_gets_same_reply_without_write(acceptor):
    first = acceptor.handle(prepare(1))
    assert acceptor.handle(prepare(1)) == first[1:]
    first = acceptor.handle(accept(1))
    assert acceptor.handle(accept(1)) == first[1:]


def test_promise_includes_accepted_state(acceptor):
    acceptor.handle(accept(1))
    reported = LastAccepted(ballot(1), STATE)
    assert acceptor.handle(prepare(2))[-1] == Reply(reported)
    assert acceptor.handle(GetRecord("r", ME.identity)) == (Reply(reported),)


def test_read_does_not_change_acceptor_state(acceptor):
    assert acceptor.handle(GetRecord("r", ME.identity)) == (Reply(LastAccepted(NO_BALLOT, None)),)
    assert acceptor.held("r") == Held("r")


def test_promise_for_one_record_does_not_affect_other_records(acceptor):
    acceptor.handle(prepare(9))
    other = PrepareRecord("other", ME.identity, ballot(1))
    assert isinstance(acceptor.handle(other)[-1].message, LastAccepted)


@pytest.mark.parametrize("request_of", [prepare, accept])
def test_request_for_different_replica_identity_is_rejected(acceptor, request_of):
    old = type(request_of(1))("r", 76, *list(_fields(request_of(1)))[2:])
    (reply,) = acceptor.handle(old)
    assert isinstance(reply.message, Rejected)
    assert acceptor.held("r") == Held("r")


def _fields(message):
    return (getattr(message, name) for name in message.__struct_fields__)


def test_acceptor_resumes_from_persisted_state(acceptor):
    *_, persist = [e for m in (prepare(3), accept(3)) for e in acceptor.handle(m)][:-1]
    again = Acceptor(ME, [persist.held])
    assert again.held("r") == acceptor.held("r")
    assert isinstance(again.handle(prepare(2))[-1].message, RecordConflict)


def test_non_record_request_is_ignored(acceptor):
    assert acceptor.handle(Ping()) is None


def test_discarding_job_records_keeps_records_of_other_jobs():
    held = [Held(name, ballot(1), ballot(1), STATE) for name in ("job", "job/map/0", "other")]
    acceptor = Acceptor(ME, held)
    assert acceptor.bury_job("job", 5) == tuple(
        Persist(Held(name, buried_s=5)) for name in ("job", "job/map/0")
    )
    assert acceptor.bury_job("job", 6) == ()
    assert acceptor.held("other") == held[2]
