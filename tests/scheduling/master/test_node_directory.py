"""The list of nodes that can run tasks, as members join and leave."""

import random
from types import SimpleNamespace

from scheduling_fakes import member

from map_reduce.errors import Unreachable
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.master.node_directory import NodeDirectory

ME = member(9)


class Ring:
    """The peers and the ring clock of a directory. A node has as many slots as its port number."""

    member = ME

    def __init__(self):
        self.view, self.down, self.due, self.kept = (ME,), set(), None, None
        self.queried, self.clocks, self.changes = [], [], []
        self.directory = NodeDirectory(self, lambda: self.view, 9, self.changes.append, self, 1)

    def request(self, address, message, kind):
        node = member(address.port)
        self.queried.append(node)
        if node in self.down:
            raise Unreachable("down")
        return SimpleNamespace(member=node, slots=address.port, gpus=1, clock_s=5.0)

    def ask(self, effect):
        raise Unreachable("down")

    def record(self, node, clock_s):
        self.clocks.append((node, clock_s))

    def keep(self, nodes):
        self.kept = nodes

    def take_due_member(self):
        return self.due


def test_only_new_members_are_queried_and_only_changes_are_announced():
    rng, ring, listed = random.Random(0), Ring(), {ME}
    everyone = [ME, *map(member, (1, 2, 3))]
    for _ in range(100):
        ring.view = tuple(rng.sample(everyone, rng.randint(1, 4)))
        ring.down = {rng.choice(everyone)}
        new = [node for node in ring.view if node not in listed]
        before, listed = listed, {ME, *ring.view} - (ring.down - listed)
        ring.directory.refresh()
        nodes = tuple(NodeSlots(node, node.address.port, 1) for node in sorted(listed))
        assert (ring.directory.nodes, ring.kept, ring.queried) == (nodes, listed, new)
        assert ring.clocks == [(node, 5.0) for node in new if node not in ring.down]
        assert ring.changes == ([] if listed == before else [nodes])
        for log in (ring.queried, ring.clocks, ring.changes):
            log.clear()


def test_list_is_kept_and_due_clock_is_read_if_ring_cannot_be_traversed():
    ring = Ring()
    ring.view = (ME, member(1))
    ring.directory.refresh()
    ring.view, ring.due = None, member(1)
    ring.directory.refresh()
    assert ring.changes == [ring.directory.nodes]
    assert ring.clocks == [(member(1), 5.0)] * 2


def test_own_clock_is_not_recorded_for_earlier_incarnation():
    ring = Ring()
    ring.view = (member(9, incarnation=0),)
    ring.directory.refresh()
    assert (ring.clocks, ring.changes) == ([], [])


def test_resize_is_announced_only_if_slots_change():
    ring = Ring()
    for slots in (9, 4, 4):
        ring.directory.resize(slots)
    ring.directory.refresh()
    assert ring.changes == [(NodeSlots(ME, 4, 1),)]
