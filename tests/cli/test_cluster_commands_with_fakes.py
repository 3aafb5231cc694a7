"""Tests the commands that inspect a cluster or wait for it, with fake sessions and a fake clock."""

import json
import shlex
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from loop_fakes import Clock
from msgspec.structs import replace

from map_reduce._version import PYTHON
from map_reduce.cli import doctor, health, jobs, status, use
from map_reduce.cli.parser import build_parser
from map_reduce.cli.ssh_setup import membership
from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.client.cluster.ring_report import RingReport
from map_reduce.client.cluster.status import ClusterStatus
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.dht.blocks.health import ArcHealth, BlocksHealth
from map_reduce.dht.records.health import RecordsHealth
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    JobError,
    JobLostError,
    NoNodeError,
    Unreachable,
)
from map_reduce.messages import (
    AcceptNodes,
    CancelJob,
    HealthProblem,
    JobLine,
    JobStatus,
    NodeStatus,
    Progress,
    ReleaseJob,
    Usage,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.server.discovery import SshRoute, read_cluster_file
from map_reduce.util.user_folders import cluster_file_path

PARSER = build_parser()
MEMBERS = [Member(Address(f"{name}.invalid", 9000), 7) for name in "abcde"]
JOB_ID = "ab" * 32


def node(index=0, **changes):
    fields = (41, 8, 3, 12, 2_500_000, (), MEMBERS[1], (MEMBERS[2],), PYTHON, "1.0.0")
    return replace(NodeStatus(MEMBERS[index], *fields), **changes)


def report(size=3, blocks="", records=(), flaws=(), nodes=(), **fields):
    """Return a ring report. Each letter of ``blocks`` is an under-replicated block."""
    members = MEMBERS[:size]
    places = [SimpleNamespace(member=member) for member in members]
    census = SimpleNamespace(ring=lambda: members, places=places, silent=())
    arc = ArcHealth(members[0], 9, 9, len(blocks), True, frozenset(blocks))
    copies = BlocksHealth((arc,), ()), RecordsHealth(9, records, (), ())
    statuses = {one.member: one for one in nodes}
    return RingReport("ring-1", 3, census, statuses, *copies, (), flaws, **fields)


def replies(*results):
    """Return a mock that returns or raises the results in order, and then repeats the last one."""

    def reply(*_, **__):
        result = results[min(mock.call_count, len(results)) - 1]
        if isinstance(result, Exception):
            raise result
        return result

    mock = Mock(side_effect=reply)
    return mock


@pytest.fixture
def clock(monkeypatch):
    clock = Clock(monkeypatch, health, jobs, membership, use)
    threads = SimpleNamespace(Event=lambda: SimpleNamespace(wait=clock.advance), Timer=Mock())
    for module in (health, jobs, use):
        monkeypatch.setattr(module, "threading", threads)
    return clock


@pytest.fixture
def session(monkeypatch):
    session = MagicMock(cluster_id="ring-1", python=PYTHON, last_members=MEMBERS[:1])
    session.__enter__.return_value = session
    session.members.return_value = MEMBERS[:3]
    for module in (health, jobs, doctor):
        monkeypatch.setattr(module, "open_cluster", lambda *_: session)
    return session


@pytest.fixture
def command(capsys):
    def run(text, status=0):
        options = PARSER.parse_args(shlex.split(text))
        assert options.command(options) == status
        out, run.err = capsys.readouterr()
        return out

    return run


@pytest.fixture
def await_health(monkeypatch, clock, session):
    def run(*reports, complete=False, accept=False, wait_s=20):
        run.polls = replies(*reports)
        run.connect = Mock(return_value=session)
        run.send = Mock()
        run.shown = []
        monkeypatch.setattr(membership, "collect_ring_report", run.polls)
        monkeypatch.setattr(membership, "connect_to_location", run.connect)
        monkeypatch.setattr(membership, "send_admin_request", run.send)
        hosts = [SshHost(name, f"{name}.invalid") for name in "abc"]
        start_s = clock.now_s

        def show(text):
            run.shown.append((int(clock.now_s - start_s), text))

        return membership.await_health(
            Deployment(), hosts, wait_s, show, complete=complete, accept=accept
        )

    return run


def test_await_health_waits_for_replication_only_if_complete(await_health):
    for short in (report(blocks="x"), report(records=("r",))):
        assert await_health(short) == []
        assert await_health.polls.call_count == 1
        assert await_health(short, short, report(), complete=True) == []
        assert await_health.polls.call_count == 3
        (problem,) = await_health(short, complete=True, wait_s=1)
        assert "too few copies" in problem
        assert membership.RESTART_HINT not in problem


def test_await_health_ignores_new_blocks_unless_an_error_intervenes(await_health):
    first, second = report(blocks="x"), report(blocks="y")
    assert await_health(first, second, complete=True) == []
    assert await_health(first, ClusterError("lost"), second, complete=True, wait_s=2)
    assert await_health.connect.call_count == 1


def test_await_health_reports_new_problems_at_intervals_until_timeout(await_health, clock):
    problems = await_health(*[report(1)] * 20, report(2))
    assert problems == [f"2 of 3 nodes are in the ring; {membership.RESTART_HINT}"]
    assert 120 <= clock.now_s <= 120 + membership.POLL_S
    assert await_health.shown == [
        (5 * count, f"still waiting: {count} of 3 nodes are in the ring") for count in (1, 2)
    ]
    assert await_health.polls.call_args.args[1] == [member.address for member in MEMBERS[:3]]


def test_await_health_accepts_once_and_only_a_whole_ring_with_short_records(await_health):
    short = report(records=("r",))
    for state, accept, members in (
        (short, True, MEMBERS[:3]),
        (short, False, []),
        (report(blocks="x"), True, []),
        (report(2, records=("r",)), True, []),
    ):
        await_health(state, complete=True, accept=accept, wait_s=1)
        sent = [call.args[1:3] for call in await_health.send.call_args_list]
        assert sent == [(member, AcceptNodes()) for member in members]


@pytest.fixture
def ring(monkeypatch, clock, command):
    def run(flags, *reports, status=0):
        run.polls = replies(*reports)
        monkeypatch.setattr(health, "ring_report", run.polls)
        monkeypatch.setattr(health, "format_ring_report", lambda _, found: str(found))
        monkeypatch.setattr(health, "ring_report_fields", lambda _: {"cluster_id": "ring-1"})
        return command(f"ring {flags}", status)

    return run


def test_ring_counts_repairs_as_a_problem_only_with_wait_flag(ring, clock, command):
    assert ring("", report(blocks="x")) == "the cluster is healthy\n"
    assert "too few copies" in ring("--wait 2.5", report(blocks="x"), status=4)
    assert clock.now_s == 102.5
    assert command.err == "map-reduce: waiting up to 2 s: there are too few copies of 1 block\n"
    ring("--wait 0.5", report(blocks="x"), status=4)
    ring("--wait 9", report(blocks="x"), report(blocks="y"))
    assert ring.polls.call_count == 2


def test_ring_waits_for_nodes_and_raises_if_none_responds(ring, clock, command):
    down = NoNodeError("no node")
    assert json.loads(ring("--wait 9 --nodes 3 --json", down, report(2), report()))["healthy"]
    assert (ring.polls.call_count, command.err) == (3, "")
    ring("--wait 5", report(blocks="x"), down, report(blocks="y"), status=4)
    assert len(command.err.splitlines()) == 3
    assert json.loads(ring("--nodes 4 --json", report(), status=6))["cluster_id"] == "ring-1"
    assert ring.polls.call_count == 1
    with pytest.raises(NoNodeError):
        ring("", down)
    assert ring.polls.call_count == 1
    ring("--nodes 1", report(1))
    for flags in ("--nodes 0", "--wait -0.5", "--wait nan"):
        with pytest.raises(ConfigError, match="at least"):
            ring(flags, report())


def test_ring_accept_notifies_every_member(session, command, monkeypatch):
    monkeypatch.setattr(health, "send_admin_request", send := Mock())
    assert command("ring --accept") == "the expected cluster size is now 3 nodes\n"
    assert [call.args[1] for call in send.call_args_list] == MEMBERS[:3]


def test_ping_reports_membership_and_problems(session, command):
    def ping(*results, flags="", status=0):
        session.reset_mock()
        session.peers.request = replies(*results)
        text = command(f"ping --address a.invalid:9000 {flags}", status)
        session.close.assert_called_once()
        return text

    route = SimpleNamespace(owns=True, members=MEMBERS[:3])
    disk, broken = HealthProblem("disk", "full"), HealthProblem("ring", "cut off")
    lost = ClusterError("cannot reach any node")
    assert ping(node(), route) == "a.invalid:9000 is a ring member, with 2 successors\n"
    assert "ring member" in ping(node(problems=(disk,)), route, status=5)
    assert "is reachable" in ping(node(problems=(disk, broken)), lost, status=1)
    assert ping(lost, flags="--alive") == "a.invalid:9000 is reachable\n"
    (problem,) = json.loads(ping(lost, flags="--json", status=1))["problems"]
    assert problem["text"].endswith("is not in a ring: no node answers")
    with pytest.raises(Unreachable, match="has not finished joining"):
        ping(node(), SimpleNamespace(owns=False, members=MEMBERS))


PROGRESS = Progress("done", 11, 13, 2, 5, 1234, elapsed_s=1.23456)
JOB = JobLine(JOB_ID, "count", PROGRESS, (("seen", 1000),), 4)


def test_status_json_has_each_field_of_nodes_and_jobs():
    busy = node(jobs=(JOB,), gpus=2, nodes_known=5, up_s=9.87654, cpu=Usage(1, 4))
    fields = json.loads(status.status_json(ClusterStatus("id", (busy, node(1)), (MEMBERS[4],))))
    assert fields["jobs"] == [
        {
            "id": JOB_ID,
            "name": "count",
            "master": "a.invalid:9000",
            "phase": "done",
            "tasks_done": 13,
            "tasks_total": 18,
            "records": 1234,
            "elapsed_s": 1.235,
            "counters": {"seen": 1000},
            "skipped": 4,
            "stages": [],
        }
    ]
    expected = {"pid": 41, "slots": 8, "slots_busy": 3, "blocks": 12, "block_bytes": 2_500_000}
    expected |= {"gpus": 2, "nodes_known": 5, "up_s": 9.877, "incarnation": 7, "memory": None}
    expected |= {"predecessor": "b.invalid:9000", "successors": ["c.invalid:9000"]}
    expected |= {"python": PYTHON, "version": "1.0.0", "cpu": {"used": 1, "total": 4}}
    assert {name: fields["nodes"][0][name] for name in expected} == expected
    assert fields["silent"] == ["e.invalid:9000"]
    assert "health" not in fields


def status_lines(*nodes, silent=()):
    text = status.status_text(ClusterStatus("id", nodes, silent))
    return [" ".join(line.split()) for line in text.splitlines()]


def test_status_text_shows_usage_uptime_and_small_ring_warning():
    uptimes = {119: "119 s", 120: "2 min", 7199: "119 min", 7200: "2 h", 172800: "2 days"}
    for seconds, text in uptimes.items():
        assert status_lines(node(up_s=seconds))[3].endswith(f" 41 {text} 3/8 12 2.5")
    for size, start in enumerate(("only one", "only two", "fewer", "fewer", "e.invalid"), 1):
        assert status_lines(*map(node, range(size)))[-1].startswith(start)
    lines = status_lines(node(cpu=Usage(1.5, 4), disk=Usage(1, 2)), silent=(MEMBERS[1],))
    assert lines[0].startswith("problem with ring")
    assert "b.invalid:9000 unreachable" in lines
    assert any(line.startswith("a.invalid:9000 1.5 of 4 ? 1 ") for line in lines)


def test_status_text_lists_watched_jobs_only_if_they_add_information():
    def job_lines(*nodes):
        lines = status_lines(*nodes)
        return [line for line in lines if line.startswith(("abab", "seen"))]

    waiting = replace(JOB, waiting_for=(MEMBERS[4].address,), skipped=0)
    own = job_lines(node(jobs=(JOB,)))
    assert own == ["abababab count done 13/18 1,234", "seen 1,000; skipped 4"]
    assert job_lines(node(watched=(JOB,))) == []
    assert job_lines(node(jobs=(JOB,)), node(1, watched=(waiting,))) == own
    watched = job_lines(node(watched=(waiting,)), node(1, watched=(waiting,)))
    assert watched[1:] == ["seen 1,000; waiting for e.invalid:9000"]
    noted = job_lines(node(jobs=(JOB,)), node(1, watched=(replace(JOB, note="is stuck"),)))
    assert noted[3].endswith("; b.invalid:9000 is stuck")


def job_status(phase, failure=None, **fields):
    return JobStatus(JOB_ID, "count", Progress(phase), (), 0, failure, None, **fields)


@pytest.fixture
def job_command(monkeypatch, clock, session, command):
    def run(text, *statuses):
        run.poller = Mock(status=replies(*statuses))
        monkeypatch.setattr(jobs, "JobPoller", lambda *_: run.poller)
        monkeypatch.setattr(jobs, "find_job_to_cancel", lambda *_: JOB_ID)
        monkeypatch.setattr(jobs._open_job.__wrapped__, "__defaults__", (lambda *_: JOB_ID,))
        monkeypatch.setattr(jobs, "find_submitted_job", lambda *_: (None, statuses[0]))
        return command(text)

    return run


def test_cancel_waits_until_job_has_stopped(job_command, clock):
    running, cancelled = job_status("map"), job_status("cancelled")
    assert "no longer running: its state is done" in job_command("cancel ab", job_status("done"))
    job_command.poller.send.assert_not_called()
    for statuses in (
        (running, running, cancelled),
        (running, JobLostError("gone")),
        (job_status("failed", SCRIPT_ABSENT), cancelled),
    ):
        assert job_command("cancel ab", *statuses) == "job abababab (count) is cancelled\n"
        job_command.poller.send.assert_called_once_with(CancelJob(JOB_ID))
    assert job_command("cancel ab", running, job_status("done")).endswith("is done\n")
    start_s = clock.now_s
    with pytest.raises(ClusterError, match=r"still running after 5 s.*waiting for e\.invalid"):
        job_command("cancel ab", running, job_status("map", waiting_for=(MEMBERS[4].address,)))
    assert clock.now_s - start_s == pytest.approx(5, abs=0.1)


def test_release_reports_deletion_only_when_job_is_gone(job_command):
    done = job_status("done")
    assert "were deleted" in job_command("release ab", done, done, JobLostError("gone"))
    job_command.poller.send.assert_called_once_with(ReleaseJob(JOB_ID))
    assert "will be deleted" in job_command("release ab", done)
    assert "will be deleted" in job_command("release ab", done, ClusterError("down"))
    assert job_command.poller.status.call_count == 2


def test_fetch_holds_job_before_reading_its_results(job_command, session, monkeypatch, tmp_path):
    job = Mock(counters={}, skipped_total=0, report=Mock(cache=None))
    job.__class__ = JobHandle
    job.stream.return_value = [("a", 1), ("b", 2)]
    monkeypatch.setattr(jobs, "attach_dataset", lambda *_: job)
    done = job_status("done")
    for flags, out, calls in (
        ("--csv", "key,value\na,1\nb,2\n", ["stream"]),
        (f"--top 1 --bad-records {tmp_path}/bad", "b\t2\n", ["save_bad_records", "stream"]),
        (f"--output {tmp_path}/out --by str", "", ["save", "release"]),
    ):
        job.reset_mock()
        assert job_command(f"fetch ab {flags}", done) == out
        assert [call[0] for call in job.method_calls] == ["hold", *calls]
    assert job.save.call_args.kwargs["by"] is str
    with pytest.raises(JobError, match="is a loop"):
        job_command("fetch ab", job_status("done", is_loop=True))
    session.python = "2.7"
    with pytest.raises(ConfigError, match=r"runs Python 2\.7"):
        job_command("fetch ab", done)


@pytest.fixture
def choose(monkeypatch, tmp_path, clock, session, command):
    monkeypatch.setenv("MAP_REDUCE_CLUSTER_FILE", str(tmp_path / "cluster.json"))
    for name in ("PyroTransport", "Tunnel", "credentials"):
        monkeypatch.setattr(use, name, Mock())
    monkeypatch.setattr(use, "connect", lambda *_: nullcontext(session))

    def run(flags, *reports):
        run.polls = replies(*reports)
        monkeypatch.setattr(use, "collect_ring_report", run.polls)
        return command(f"use {flags}")

    return run


def test_use_saves_all_members_and_forgets_only_its_own_file(choose, tmp_path):
    assert "ring of 3 nodes" in choose(f"a.invalid:9000 --source mine --certs {tmp_path}")
    saved = read_cluster_file(cluster_file_path())
    assert saved.addresses == tuple(map(str, MEMBERS[:3]))
    assert (saved.certs_folder, saved.route) == (str(tmp_path.resolve()), None)
    assert choose("--forget --source other") == "no cluster was configured\n"
    assert choose("--forget --source mine") == "forgot cluster ring-1\n"
    assert not cluster_file_path().exists()
    choose("a.invalid:9000 --source mine")
    assert choose("--forget") == "forgot cluster ring-1\n"


def test_use_waits_for_a_whole_ring_of_exactly_the_given_size(choose, clock):
    flags = "a.invalid:9000 --nodes 4"
    states = NoNodeError("down"), report(3), report(5), report(4, flaws=("gap",)), report(4)
    assert "ring of 4 nodes" in choose(flags, *states)
    assert choose.polls.call_count == use.PyroTransport().close.call_count == 5
    clock.sleep = lambda _: clock.advance(30)
    with pytest.raises(ClusterError, match="not complete after 90 s: it has 3 of 4 nodes"):
        choose(flags, report(2), report(3))
    assert choose.polls.call_count == 3
    with pytest.raises(NoNodeError, match=r"^down"):
        choose(flags, NoNodeError("down"))


def test_use_saves_tunnel_only_with_host_and_certificates(choose):
    for flags, message in {
        "": "at least one node",
        "a.invalid:9000 --ssh other": "add --through",
        "a.invalid:9000 --through gate": "add --certs",
    }.items():
        with pytest.raises(ConfigError, match=message):
            choose(flags)
    use.credentials.return_value.__class__ = use.Certificates
    choose("a.invalid:9000 --through gate --ssh 'other -v'")
    route = SshRoute(("gate",), ("other", "-v"), is_required=True)
    assert read_cluster_file(cluster_file_path()).route == route
    use.Tunnel().open.assert_called_once()


@pytest.fixture
def diagnose(monkeypatch, session):
    """Return a function that runs ``doctor`` on a healthy machine, for a given ring report."""
    patch = monkeypatch.setattr
    patch(doctor, "find_cluster", lambda _: SimpleNamespace(source="a test"))
    patch(doctor, "credentials", lambda _: Mock())
    patch(doctor, "own_host", lambda _: "a.invalid")
    patch(doctor, "crowding", lambda _: "")
    patch(doctor, "describe_build", lambda version, _: version)
    patch(doctor, "describe_this_build", lambda: "1.0.0")
    patch(doctor, "open_files_limits", lambda: (1, doctor.OPEN_FILES_MIN))
    patch(doctor, "DiskSpaceMonitor", lambda *_: Mock(describe_shortage=lambda: ""))

    def run(state=None, **packages):
        found = {"versions": (), "missing": (), "silent": (), "compared": 1, "cure": "install"}
        patch(doctor, "ring_report", replies(state or report(nodes=[node()])))
        patch(doctor, "compare_environments", lambda *_: SimpleNamespace(**found | packages))
        return doctor.doctor(None, None)

    return run


def test_doctor_distinguishes_cluster_errors_warnings_and_notes(diagnose):
    full = node(problems=(HealthProblem("disk", "full"),))
    newer = node(1, version="1.1.0")
    for (text, exit_status), expected, faults, words in (
        (diagnose(), 0, 0, "1.0.0, as this machine does"),
        (diagnose(), 0, 0, "the same packages"),
        (diagnose(report(2)), 0, 0, "note   only two nodes"),
        (diagnose(report(warnings=("slow",))), 0, 1, "WARN   slow"),
        (diagnose(report(nodes=[full])), 5, 1, "ERROR  disk"),
        (diagnose(report(nodes=[full], is_client_blocked=True)), 1, 2, "too few bulk"),
        (diagnose(report(nodes=[node(), node(1, python="2.7")])), 1, 1, "run Python 2.7"),
        (diagnose(report(nodes=[node(), newer])), 1, 1, "run different versions"),
        (diagnose(report(nodes=[newer])), 0, 0, "they are compatible"),
        (diagnose(versions=["x"]), 1, 1, "packages have different"),
        (diagnose(missing=["x"]), 0, 0, "lack packages"),
        (diagnose(silent=MEMBERS[:1]), 0, 0, "no package list"),
        (diagnose(NoNodeError("down")), 1, 1, "fix: start its nodes"),
        (diagnose(ConfigError("wrong")), 2, 1, "ERROR  wrong"),
    ):
        assert exit_status == expected, text
        assert words in text
        assert text.endswith(f"\n{faults} to fix" if faults else "\nno problems")
        assert text.splitlines()[1].startswith("  ERROR") == bool(expected)
    for packages in ({"missing": ["x"]}, {"versions": ["x"]}, {"compared": 0}):
        assert "the same packages" not in diagnose(**packages)[0]


def test_doctor_warns_only_about_an_existing_unusable_cache_folder(diagnose, monkeypatch, tmp_path):
    monkeypatch.setattr(doctor, "find_cluster", lambda _: None)
    for name, problem, warns in (("", "", False), ("", "full", True), ("missing", "full", False)):
        monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / name))
        monkeypatch.setattr(doctor, "diagnose_folder", replies(problem))
        text, exit_status = diagnose()
        assert ("WARN   results cannot be cached" in text, exit_status) == (warns, 0)
        assert "run their jobs locally" in text


def test_doctor_lists_machine_problems_first(diagnose, monkeypatch):
    def certificates(days):
        identity = Mock(loaded=Mock(ends_at_s=100 + days * 86400))
        identity.__class__ = doctor.Certificates
        return lambda _: identity

    monkeypatch.setattr(doctor, "time", SimpleNamespace(time=lambda: 100))
    monkeypatch.setattr(doctor, "credentials", certificates(doctor.WARN_DAYS))
    assert diagnose()[1] == 0
    for name, replacement, expected in (
        ("open_files_limits", lambda: (9999, doctor.OPEN_FILES_MIN - 1), 1),
        ("crowding", lambda _: "use fewer slots", 1),
        ("DiskSpaceMonitor", lambda *_: Mock(describe_shortage=lambda: "full"), 5),
        ("credentials", certificates(doctor.WARN_DAYS - 0.1), 7),
        ("credentials", replies(ConfigError("unreadable")), 2),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(doctor, name, replacement)
            text, exit_status = diagnose()
        assert (text.startswith("this machine\n  ERROR"), exit_status) == (True, expected)
    monkeypatch.setenv("MR_SLOTS", "2")
    monkeypatch.setenv("MR_SLOTZ", "2")
    text, exit_status = diagnose()
    assert (text.count("rename it to MR_SLOTS"), exit_status) == (1, 2)
