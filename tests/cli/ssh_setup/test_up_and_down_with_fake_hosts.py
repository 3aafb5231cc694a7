"""Tests the decisions of ``up`` and ``down``. Hosts, ports and the ring are fakes in memory."""

import json
import random
import shlex
import time
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from map_reduce.cli.parser import build_parser
from map_reduce.cli.ssh_setup import certificates, down, fleet, route, state, up
from map_reduce.cli.ssh_setup.agent import digest_files
from map_reduce.cli.ssh_setup.hosts import HostError
from map_reduce.cli.ssh_setup.planning import SPARE_BYTES
from map_reduce.cli.ssh_setup.ssh import HostUnreachableError
from map_reduce.cli.ssh_setup.wheels import HostRelease
from map_reduce.errors import ConfigError, NoNodeError
from map_reduce.server.discovery import read_cluster_file
from map_reduce.util.user_folders import cluster_file_path

PARSER = build_parser()
CHANGES = ("install", "write_certificates", "start", "stop", "delete")
RELEASE_BYTES = 1 << 20


@dataclass
class Machine:
    address: str
    cpu: str = "x86_64"
    free_bytes: int = SPARE_BYTES + 2 * RELEASE_BYTES
    releases: list = field(default_factory=list)
    certificates: str = ""
    running: dict | None = None
    other_cluster: str = ""
    is_reachable: bool = True
    is_listening: bool = False
    failures: dict = field(default_factory=dict)  # how many more times each request fails
    requests: dict = field(default_factory=dict)  # the latest arguments of each request
    init: str | None = None
    clock_offset_s: float = 0.0


class Connection:
    def __init__(self, world, host):
        self._world = world
        self._name = host.name
        self._machine = world[host.name]
        self._machine.init = host.init
        world.connections.add(self)

    def close(self):
        self._world.connections.discard(self)
        self._machine.is_listening = False

    def request(self, request, files, **arguments):
        machine = self._machine
        if not machine.is_reachable:
            raise HostUnreachableError("cannot be reached")
        if machine.failures.get(request):
            machine.failures[request] -= 1
            raise HostError(f"{request} failed")
        machine.requests[request] = arguments
        if request in CHANGES:
            self._world.events.append(f"{request} {self._name}")
        match request:
            case "inspect":
                address = "" if arguments["follows_ssh"] else arguments["address"]
                address = address or machine.address
                return vars(machine) | {
                    "address": address,
                    "is_ssh_address": address == machine.address,
                    "clock_s": time.time() + machine.clock_offset_s,
                    "folder": f"/data/{arguments['node_folder'] or address}",
                    "platform": ("linux", machine.cpu, (2, 28)),
                }
            case "listen":
                machine.running = None
                machine.is_listening = True
            case "try_ports":
                return self._world.find_closed_ports(arguments["targets"], self._name)
            case "install":
                machine.releases.append(arguments["release"])
                return machine.cpu == "x86_64"
            case "write_certificates":
                machine.certificates = digest_files(arguments["certificates"])
            case "start":
                assert machine.running is None
                assert arguments["setup"]["release"] in machine.releases
                machine.running = arguments["setup"]
            case "remove_other_releases":
                machine.releases = [arguments["release"]]
            case "list_jobs":
                return []
            case "stop":
                machine.running = None
            case "delete":
                machine.releases = []
                machine.certificates = ""
        return None


class World(dict):
    """The machines by name, and replacements for all functions that use the network."""

    def __init__(self, capsys):
        super().__init__({name: Machine(f"{name}.invalid") for name in "abcde"})
        self.events = []
        self.connections = set()
        self.blocked = set()  # (source, target, port), where the source "" is the client
        self.ring_problems = []  # the results of the next waits
        self.release = "r1"
        self.unsupported_cpus = set()
        self.can_forward = True
        self._capsys = capsys

    def run(self, command, status=0):
        self.events.clear()
        self._capsys.readouterr()
        options = PARSER.parse_args(shlex.split(command))
        actual = options.command(options)
        self.out, self.err = self._capsys.readouterr()
        assert actual == status, self.err
        assert not self.connections

    def steps(self, *kinds):
        return [event for event in self.events if event.startswith(kinds)]

    def lose(self, name):
        self[name].is_reachable = False
        self[name].running = None

    @property
    def running(self):
        return "".join(name for name, machine in self.items() if machine.running)

    @property
    def saved(self):
        return "".join(host.name for host in state.read_deployment().hosts)

    def find_closed_ports(self, targets, source=""):
        return [
            (address, port, "refused")
            for address, port in targets
            if (source, address[0], port) in self.blocked
            or not (self[address[0]].running or self[address[0]].is_listening)
        ]

    def tunnel(self, ssh_route, nodes):
        def open():
            if ssh_route.is_required and not self.can_forward:
                error = NoNodeError("no tunnel")
                error.ssh_problems = "a (forwarding is disabled)"
                raise error

        return SimpleNamespace(open=open, close=lambda: None)

    def build_release(self, platform, scope, requirements, downloads):
        if platform.machine in self.unsupported_cpus:
            raise HostError("no wheels")
        return HostRelease(self.release, {}, RELEASE_BYTES, ("a note on packages",))

    def await_health(self, deployment, hosts, wait_s, show, *, complete, accept):
        names = "".join(host.name for host in hosts)
        self.events.append(f"wait {names}{' complete' * complete}{' accept' * accept}")
        self.wait_s = wait_s
        return self.ring_problems.pop(0) if self.ring_problems else []

    def accept_nodes(self, deployment, hosts):
        self.events.append(f"accept {''.join(host.name for host in hosts)}")


@pytest.fixture
def world(monkeypatch, tmp_path, capsys):
    world = World(capsys)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("MAP_REDUCE_CLUSTER_FILE", str(tmp_path / "cluster.json"))
    monkeypatch.setattr(fleet, "SshConnection", lambda _, host: Connection(world, host))
    monkeypatch.setattr(route, "Tunnel", world.tunnel)
    monkeypatch.setattr(up, "build_release", world.build_release)
    monkeypatch.setattr(up, "issue_certificates", lambda *_: tmp_path / "client")
    for module in (up, route):
        monkeypatch.setattr(module, "find_closed_ports", world.find_closed_ports)
    for module in (up, down):
        monkeypatch.setattr(module, "await_health", world.await_health)
        monkeypatch.setattr(module, "accept_nodes", world.accept_nodes)
    return world


@pytest.fixture
def three(world):
    world.run("up a b c")
    return world


def cluster_file():
    return read_cluster_file(cluster_file_path())


def test_up_installs_starts_and_records_all_hosts(world, tmp_path):
    world.run("up a b c --port 7000 --folder /x --wait 7 --env MY_TOKEN=t")
    for name in "abc":
        steps = [event.split()[0] for event in world.events if event.endswith(f" {name}")]
        assert steps == ["install", "write_certificates", "start"]
    assert world.events[-2:] == ["wait abc complete accept", "accept abc"]
    assert world.wait_s == 7
    saved = state.read_deployment()
    nodes = ["a.invalid:7000", "b.invalid:7000", "c.invalid:7000"]
    environment = {"MY_TOKEN": "t", "MR_WORKER_VARIABLES": "MY_TOKEN"}
    assert world["b"].requests["start"] == {
        "setup": {"release": "r1", "environment": environment, "init": ""},
        "own": {
            "MR_HOST": "b.invalid",
            "MR_PORT": "7000",
            "MR_BULK_PORT": "7001",
            "MR_CLUSTER_ID": saved.cluster_id,
        },
        "seeds": nodes,
    }
    assert world["b"].requests["inspect"]["folder"] == "/x"
    assert (saved.is_up, saved.needs_tunnel) == (True, False)
    content = cluster_file()
    assert (content.cluster_id, [*content.addresses]) == (saved.cluster_id, nodes)
    assert (content.certs_folder, content.source) == (str(tmp_path / "client"), "up")
    assert content.route.hosts == ("a", "b", "c")
    assert world.out.endswith("3 nodes are up, and scripts on this machine use this cluster\n")
    assert "a note on packages" in world.out
    assert "no C extension" not in world.out
    assert "is up to date" not in world.out


def test_small_cluster_is_reported_as_not_fault_tolerant(world):
    for name, count in (("a", "1 node is"), ("b", "2 nodes are")):
        world.run(f"up {name}")
        assert world.out.splitlines()[-1].startswith(count)
        assert "needs three nodes" in world.out


def test_repeated_up_repairs_only_what_differs(three):
    three.run("up")
    assert not three.steps(*CHANGES)
    assert three.out.count("is up to date") == 3
    assert "packing" not in three.out
    three["a"].certificates = "old"
    three["b"].running = None
    for machine in three.values():
        machine.requests.clear()
    three.run("up")
    assert three.steps(*CHANGES) == ["write_certificates a", "start b"]
    assert [name for name in "abc" if "listen" in three[name].requests] == ["b"]
    probed = {address for address, _ in three["a"].requests["try_ports"]["targets"]}
    assert probed == {"b.invalid"}


def test_node_follows_its_host_to_a_new_address_and_keeps_its_folder(three):
    three["b"].address = "b.new.invalid"
    three.run("up")
    assert "has moved from b.invalid to b.new.invalid" in three.out
    assert three.steps("start") == ["start b"]
    assert three["b"].requests["start"]["own"]["MR_HOST"] == "b.new.invalid"
    assert "b.new.invalid:9000" in cluster_file().addresses
    three.run("down")
    assert "its data stays in /data/b.invalid" in three.out


def test_host_saved_by_old_release_keeps_its_folder_at_a_given_address(three):
    three.run("down")
    path = state.deployment_folder() / state.STATE_NAME
    saved = json.loads(path.read_text())
    saved["hosts"] = [{"name": "a", "address": "a.invalid"}]
    path.write_text(json.dumps(saved))
    three.run("up a=a.new.invalid")
    assert cluster_file().addresses == ("a.new.invalid:9000",)
    three.run("up")
    assert cluster_file().addresses == ("a.new.invalid:9000",)
    three.run("down")
    assert "its data stays in /data/a.invalid" in three.out


def test_running_node_is_not_given_another_address(three):
    with pytest.raises(ConfigError, match="first run map-reduce down, which keeps the data"):
        three.run("up a=a.new.invalid")
    assert not three.events


@pytest.mark.parametrize("days", [-1, 400])
def test_host_that_would_reject_its_certificate_is_unchanged_and_both_clocks_are_named(
    world, monkeypatch, days
):
    monkeypatch.setattr(up, "issue_certificates", certificates.issue_certificates)
    world["a"].clock_offset_s = 3600
    world["b"].clock_offset_s = days * 86400
    world.run("up a b", 1)
    assert world.steps(*CHANGES) == ["install a", "write_certificates a", "start a"]
    assert "b: would reject its certificate, because its clock shows 2" in world.err
    assert "the clock of this machine, which makes the certificates, shows 2" in world.err


def test_upgrade_restarts_one_node_at_a_time_after_full_replication(three):
    three.release = "r2"
    three.run("up")
    wait = "wait abc complete accept"
    restarts = [step for name in "abc" for step in (wait, f"stop {name}", f"start {name}")]
    assert three.events[3:] == [*restarts, wait, "accept abc"]
    assert [three[name].releases for name in "abc"] == [["r2"]] * 3


def test_upgrade_waits_for_full_replication_even_if_a_host_is_lost(three):
    three.lose("c")
    three.run("up --env A=1", 1)
    assert three.steps("wait", "accept") == ["wait ab complete", "wait ab complete", "wait ab"]


def test_upgrade_stops_at_unhealthy_ring(three):
    three.ring_problems = [[], ["too few copies"]]
    three.run("up --env A=1", 1)
    assert three.steps("stop", "accept") == ["stop a"]
    assert "too few copies" in three.err
    assert "(upgraded: a; running as before: b, c)" in three.err


def test_failed_restart_is_rolled_back_with_previous_init_command(world):
    world.run("up a b c --init old")
    before = world["b"].running
    world.release = "r2"
    world["b"].failures["start"] = 1
    world.run("up --init new", 1)
    assert (world["b"].running, world["b"].init) == (before, "old")
    assert world["a"].running["init"] == "new"
    assert world.steps("stop") == ["stop a", "stop b"]
    assert "b: start failed; its node still runs as before" in world.err
    world["b"].failures["start"] = 2
    world.run("up", 1)
    assert "the rollback also failed" in world.err
    assert "(running as before: c)" in world.err


def test_failed_cleanup_after_restart_does_not_roll_back(three):
    three["a"].failures["remove_other_releases"] = 1
    three.run("up --env A=1", 1)
    assert three["a"].running["environment"] == {"A": "1"}


def test_unhealthy_ring_fails_up_and_is_not_accepted(world):
    world.ring_problems = [["broken"]]
    world.run("up a b", 1)
    assert (world.err, world.steps("accept")) == ("map-reduce: broken\n", [])


def test_lost_host_is_kept_until_an_unknown_host_replaces_it(three):
    three.lose("a")
    three.run("up", 1)
    assert "if it is gone, run map-reduce down a" in three.err
    assert (three.saved, three.events) == ("abc", ["wait bc"])
    three.run("up a d", 1)
    assert three.saved == "abcd"
    assert three["d"].requests["start"]["seeds"] == [f"{name}.invalid:9000" for name in "bcd"]
    three.run("up e")
    assert (three.saved, three.events[-1]) == ("bcde", "accept bcde")
    assert len(cluster_file().addresses) == 4


def test_host_with_failed_login_and_running_node_stays_a_member(three):
    three["a"].is_reachable = False
    three.run("up a d --python other", 1)
    three.run("up e", 1)
    assert three.saved == "abcde"
    assert three.steps("wait") == ["wait bcdea complete accept"]
    assert "a.invalid:9000" in three["e"].requests["start"]["seeds"]
    assert [host.python for host in state.read_deployment().hosts][::3] == [None, "other"]


def test_host_that_rejects_login_is_not_replaced(three):
    three["a"].running = None
    three["a"].failures["inspect"] = 1
    three.run("up d", 1)
    assert (three.saved, three.err) == ("abcd", "map-reduce: a: inspect failed\n")


def test_unusable_new_hosts_are_reported_and_not_saved(world):
    world["b"].is_reachable = world["e"].is_reachable = False
    world["c"].free_bytes -= 1
    world["d"].cpu = "arm"
    world.unsupported_cpus = {"arm"}
    world.run("up a b c d e", 1)
    assert (world.saved, world.running) == ("a", "a")
    unreachable, full, unsupported = world.err.splitlines()
    assert unreachable == "map-reduce: b, e: cannot be reached"
    assert "c: is low on disk space" in full
    assert unsupported.endswith("d: no wheels")


def test_flags_are_not_saved_if_no_host_is_usable(world):
    world["a"].failures["install"] = 1
    world.run("up a --port 7000", 1)
    assert "no node is running" in world.err
    saved = state.read_deployment()
    assert (saved.hosts, saved.port, saved.is_up, cluster_file()) == ((), 9000, False, None)
    world.unsupported_cpus = {"x86_64"}
    with pytest.raises(ConfigError, match="No host was changed"):
        world.run("up a b")


def test_hosts_are_saved_before_an_installation_that_is_interrupted(world, monkeypatch, capsys):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(up.planning, "plan_host", interrupt)
    with pytest.raises(KeyboardInterrupt):
        world.run("up a")
    assert (world.saved, world.connections) == ("a", set())
    assert "interrupted" in capsys.readouterr().err


def test_host_of_another_cluster_prevents_only_a_new_cluster(world):
    world["b"].other_cluster = "up-1"
    world.run("up a b", 1)
    assert (world.events, world.saved) == ([], "")
    assert "nothing was changed" in world.err
    world.run("up a")
    world.run("up b c", 1)
    assert world.running == "ac"


def test_duplicate_and_loopback_addresses_are_rejected(world):
    world.run("up a b=a.invalid c=127.0.0.1", 1)
    assert world.running == "a"
    assert "b: has the address of a" in world.err
    assert "c: other hosts cannot reach it" in world.err


def test_loopback_address_is_accepted_only_for_a_single_host(world, monkeypatch):
    monkeypatch.setattr(up, "find_closed_ports", lambda targets: [])
    world.run("up a=127.0.0.1")
    assert world.running == "a"
    world.run("up b", 1)
    assert "a: other hosts cannot reach it at 127.0.0.1" in world.err
    assert "b:" not in world.err


def test_unreachable_host_keeps_its_address_and_its_own_error(world):
    world.run("up a b")
    world.lose("a")
    world.run("up c=a.invalid", 1)
    assert "c: has the address of a" in world.err
    world["d"].is_reachable = False
    world.run("up d=b.invalid", 1)
    assert "d: cannot be reached" in world.err


def test_each_platform_is_packed_once_and_only_if_a_host_needs_it(world):
    world["c"].cpu = "arm"
    world.run("up a b c")
    assert world.out.count("packing 1 MiB") == 2
    slow = [line[0] for line in world.out.splitlines() if "no C extension" in line]
    assert slow == ["c"]
    world.run("up d")
    assert world.out.count("packing") == 1
    assert world.steps("install") == ["install d"]


def test_failed_installation_leaves_running_node_untouched(three):
    three.release = "r2"
    three["a"].failures["install"] = 1
    three.run("up", 1)
    assert [three[name].running["release"] for name in "abc"] == ["r1", "r2", "r2"]
    assert three["a"].releases == ["r1"]
    assert (three.saved, three.events[-1]) == ("abc", "accept bca")


def test_host_that_fails_to_start_is_saved_but_not_awaited(world):
    world["a"].failures["start"] = 1
    world.run("up a b c", 1)
    assert (world.saved, world.running) == ("abc", "bc")
    assert world.steps("wait", "accept") == ["wait bc"]
    assert "2 nodes are up" in world.out
    assert "remove_other_releases" not in world["a"].requests


def test_rollback_keeps_previous_release_installed(three):
    three.release = "r2"
    three["a"].failures["start"] = 1
    three.run("up", 1)
    assert three.steps("stop", "start", "accept") == ["stop a", "start a"]
    assert (three["a"].running["release"], three["a"].releases) == ("r1", ["r1", "r2"])
    assert "(running as before: a, b, c)" in three.err


def test_lost_hosts_are_replaced_by_new_hosts_but_not_by_restarted_ones(three):
    three.lose("a")
    three.lose("b")
    three["c"].running = None
    three.run("up c", 1)
    assert three.saved == "abc"
    three.run("up d e")
    assert three.saved == three.running == "cde"
    assert three.out.count("a new host has replaced it") == 2


def test_new_host_is_excluded_if_a_port_between_hosts_is_closed(three):
    for link in (("a", "d", 9001), ("d", "b", 9000)):
        three.blocked = {link}
        three.run("up d", 1)
        assert three.running == three.saved == "abc"
        assert f"d: port {link[2]} of {link[1]} is closed to {link[0]}" in three.err


def test_tunnel_is_required_only_if_some_but_not_all_ports_are_closed(world):
    ports = [("", name, port) for name in "ab" for port in (9000, 9001)]
    for count, is_required in ((1, True), (4, False), (3, True), (0, False)):
        world.blocked = {*ports[:count]}
        world.run("up a b")
        assert cluster_file().route.is_required == is_required
        assert ("connects through ssh" in world.out) == (count > 0)
    world.can_forward = False
    world.blocked = {("", "c", 9001)}
    world.run("up c", 1)
    assert (world.running, cluster_file().route.is_required) == ("ab", False)
    assert "no tunnel through a (forwarding is disabled)" in world.err


def test_hosts_file_flags_override_command_line_flags(world, tmp_path):
    (tmp_path / "hosts").write_text("b --init own\nc\n")
    world.run(f"up a --hosts {tmp_path}/hosts --init common")
    assert [world[name].running["init"] for name in "abc"] == ["common", "own", "common"]
    world.run("up c --init ''")
    assert [world[name].running["init"] for name in "abc"] == ["common", "own", ""]


def test_down_stops_all_nodes_and_remembers_hosts(three):
    three.run("down")
    assert sorted(three.events) == ["stop a", "stop b", "stop c"]
    assert (three.saved, state.read_deployment().is_up, cluster_file()) == ("abc", False, None)
    assert "its data stays in /data" in three.out
    three.run("down a b c")
    assert three.saved == ""


def test_delete_data_keeps_state_until_every_host_has_succeeded(three):
    state.certs_folder().mkdir()
    three["b"].failures["stop"] = 1
    three.run("down --delete-data", 1)
    assert sorted(three.steps("delete")) == ["delete a", "delete c"]
    assert (three.saved, state.read_deployment().is_up) == ("b", True)
    assert state.certs_folder().exists()
    three.run("down --delete-data")
    assert [path.name for path in state.deployment_folder().iterdir()] == ["lock"]


def test_down_removes_lost_hosts_first_and_waits_after_each_host(world):
    world.run("up a b c d")
    world.lose("d")
    world.run("down a b d")
    wait = ["wait c complete accept", "accept c"]
    assert world.events == [*wait, "stop a", *wait, "stop b", *wait]
    assert (world.saved, cluster_file().addresses) == ("c", ("c.invalid:9000",))
    assert state.read_deployment().is_up


def test_removing_only_a_lost_host_does_not_wait_for_replication(three):
    three.lose("c")
    three.run("down c")
    assert three.events == ["wait ab accept", "accept ab"]


def test_down_does_not_accept_smaller_ring_if_another_node_is_down(three):
    three["c"].running = None
    three.run("down a")
    assert three.events == ["stop a", "wait b complete"]
    three.run("down b")
    assert (three.events, state.read_deployment().is_up) == (["stop b"], False)


def test_down_stops_at_first_failure(three):
    three["a"].failures["stop"] = 1
    three.run("down a b", 1)
    assert three.running == three.saved == "abc"
    three.ring_problems = [["too few copies"]]
    three.run("down a b", 1)
    assert three.running == three.saved == "bc"
    assert not three.steps("accept")
    three["b"].is_reachable = False
    three.run("down b", 1)
    assert three.saved == "bc"


def test_down_keeps_cluster_file_of_another_cluster(three):
    path = cluster_file_path()
    path.write_text(text := json.dumps(json.loads(path.read_text()) | {"cluster_id": "other"}))
    for command in ("down a", "down"):
        three.run(command)
        assert path.read_text() == text


def test_invalid_commands_change_no_host(world, tmp_path):
    (tmp_path / "empty").write_text("# none\n")
    for command, message in {
        "up": "name the hosts",
        "down": "has not started a cluster",
        "up a --wait -1": "at least 0",
        "down --wait nan": "at least 0",
        f"up --hosts {tmp_path}/empty": "lists no hosts",
        f"up --hosts {tmp_path}/missing": "cannot be read",
        f"up a --requirements {tmp_path}/missing": "cannot be read",
        f"up a --ssh-config {tmp_path}/missing": "no such file",
    }.items():
        with pytest.raises(ConfigError, match=message):
            world.run(command)
        assert not world.events
    world.run("up a --wait 0")
    with pytest.raises(ConfigError, match="'b' is not a host"):
        world.run("down a b")
    with state.lock_deployment(), pytest.raises(ConfigError, match="another map-reduce up"):
        world.run("down")
    assert world.running == "a"


def test_random_commands_keep_nodes_and_saved_state_consistent(world):
    rng = random.Random(1)
    members = set()
    for step in range(12):
        names = rng.sample("abcde", 2)
        if len(members) > 2 and rng.random() < 0.5:
            names = rng.sample(sorted(members), 2)
            world.run(f"down {' '.join(names)}")
            members -= {*names}
        else:
            world.release = f"r{step // 4}"
            world.run(f"up {' '.join(names)}")
            members |= {*names}
            assert {world[name].running["release"] for name in members} == {world.release}
        assert {*world.running} == {*world.saved} == members
        assert {address[0] for address in cluster_file().addresses} == members


def test_down_stops_nodes_that_cannot_list_their_jobs(world):
    world.run("up a b")
    for name in "ab":
        world[name].failures["list_jobs"] = 1
    world.run("down")
    assert "the running jobs cannot be listed: a: list_jobs failed" in world.out
    assert not world.running
