"""Finding a job's master from the responses of its replica group."""

from itertools import permutations

from scheduling_fakes import member

from map_reduce.dht.records.effects import FindOwners
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import ENDED, Busy, GetJob, JobFinished, JobStatus, NoJob, Progress
from map_reduce.messages.identifiers import identifier_of
from map_reduce.scheduling.master.lookup import NO_PARTS, find_master

JOB = "a" * 64


def status(epoch, phase="map"):
    return JobStatus(JOB, "", Progress(phase), (), 0, None, None, epoch=epoch)


def look_up(*replies):
    """Look up the job in a ring with three replicas, whose nodes respond with ``replies``."""

    def respond(effect):
        if isinstance(effect, FindOwners):
            assert effect.place == identifier_of(JOB)
            if not replies:
                raise Unreachable("no route")
            return [member(port) for port in range(len(replies))]
        assert effect.message == GetJob(JOB, NO_PARTS)
        assert {JobStatus, Busy, NoJob} <= set(effect.kinds)
        if isinstance(reply := replies[effect.peer.port], Exception):
            raise reply
        return reply

    return perform(find_master(3, JOB), respond)


def test_highest_epoch_in_replica_group_wins_despite_unreachable_member():
    for replies in permutations([status(1), status(2), Unreachable("down")]):
        assert look_up(*replies, status(9)) == status(2)


def test_final_phase_overrides_higher_epoch():
    for phase in ENDED:
        for replies in permutations([status(1, phase), status(2), Busy()]):
            assert look_up(*replies) == JobFinished(JOB)


def test_job_is_unknown_without_any_status():
    assert look_up(Busy(), NoJob(JOB), Unreachable("down")) is None
    assert look_up() is None
