"""Measure how long a ring needs after a change until all copies of its blocks are in place again.

    python benchmarks/run.py cluster/block_repair [--nodes 8] [--mb 200] [--block-kb 1024]
        [--compared 100000]

The ring consists of node processes on this machine, and has five copies of ``--mb`` MiB of blocks:

    killed   a node is killed: the time until its copies are made again. Most of it is the time
             after which a silent node counts as dead (MR_DEAD_AFTER); the rest depends on the speed
             limit of repair (MR_REPAIR_MB_PER_S_MAX, for each node).
    joined   a node joins: the time until it has its blocks, and the others have no surplus copies.
    left     a node is told to stop: the time until it has handed over its blocks and ended.

A copy counts when the node's status includes it. Afterwards, this process compares two members with
``--compared`` blocks each, of which none, one, ten or all differ, and prints the number of requests
and the bytes of the answers.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import time

from map_reduce.client.cluster.status import cluster_status
from map_reduce.dht.blocks.anti_entropy import compare_arc, handle_compare_arc
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.transport import Ask
from map_reduce.dht.transport.peers import perform
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.wire import encode_reply
from map_reduce.messages import BlockRef, CompareArc, Message
from map_reduce.messages.identifiers import (
    Address,
    Identifier,
    Member,
    digest_of,
    distance,
    identifier_of,
)
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import connect
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.session.node_process import program_command

REPLICAS = 5
WAIT_S = 300.0
MIB = 1 << 20


def copies(addresses: list[Address], blocks: dict[str, int]) -> dict[Address, tuple[int, int]]:
    """Return for each node how many blocks it should hold, and their bytes."""
    counts = dict.fromkeys(addresses, (0, 0))
    for name, size_bytes in blocks.items():
        place = identifier_of(name)
        for address in sorted(addresses, key=lambda a: distance(place, a.identifier))[:REPLICAS]:
            count, total = counts[address]
            counts[address] = count + 1, total + size_bytes
    return counts


def await_copies(entry: Address, expected: dict[Address, tuple[int, int]]) -> float:
    """Return the seconds until each node holds all its copies, and no others."""
    start_s = time.monotonic()
    while time.monotonic() - start_s < WAIT_S:
        nodes = cluster_status(str(entry)).nodes
        actual = {node.member.address: (node.blocks, node.block_bytes) for node in nodes}
        if actual == expected:
            return time.monotonic() - start_s
        time.sleep(0.05)
    raise SystemExit(f"not all copies were in their places after {WAIT_S:g} s")


def measure_ring(nodes: int, total_mb: int, block_kb: int) -> None:
    """Measure the death, the arrival and the departure of a node."""
    draw = random.Random(1)
    with LocalCluster(nodes, slots=1) as cluster:
        access = connect([cluster.nodes[0].address], PyroTransport(credentials()))
        blocks = {
            f"benchmark/input/{n}": block_kb * 1024 for n in range(total_mb * 1024 // block_kb)
        }
        start_s = time.monotonic()
        refs = [access.blocks.put(name, draw.randbytes(size)) for name, size in blocks.items()]
        put_s = time.monotonic() - start_s
        addresses = [node.address for node in cluster.nodes]
        entry = addresses[0]
        expected = copies(addresses, blocks)
        await_copies(entry, expected)
        print(f"{nodes} nodes, {len(blocks)} blocks of {block_kb} KiB, five copies of each")
        print(f"put      {put_s:6.1f} s  {total_mb * REPLICAS / put_s:6.0f} MiB/s of copies")

        victim = cluster.nodes.pop()
        lost_mb = expected[victim.address][1] / MIB
        os.kill(victim.process.pid, signal.SIGKILL)
        victim.process.wait()
        addresses.remove(victim.address)
        report("killed", await_copies(entry, expected := copies(addresses, blocks)), lost_mb)

        command = [*program_command(), "node", "--slots", "1"]
        with subprocess.Popen(
            [*command, "--join", str(entry)], stdout=subprocess.PIPE, text=True
        ) as joiner:
            assert joiner.stdout is not None
            address = Address.parse(joiner.stdout.readline().split()[1])
            expected = copies([*addresses, address], blocks)
            report("joined", await_copies(entry, expected), expected[address][1] / MIB)
            start_s = time.monotonic()
            joiner.send_signal(signal.SIGTERM)
            joiner.wait()
            left_s = time.monotonic() - start_s
        report("left", left_s, expected[address][1] / MIB)
        rest_s = await_copies(entry, copies(addresses, blocks))
        print(f"         {rest_s:6.1f} s  until the rest was in order, too")
        for ref in refs:
            access.blocks.get(ref)
        access.close()


def report(event: str, seconds: float, mb: float) -> None:
    print(f"{event:8} {seconds:6.1f} s  {mb:6.0f} MiB of copies")


def block(name: str, size_bytes: int) -> BlockRef:
    return BlockRef(name, size_bytes, digest_of(name.encode()))


def measure_comparison(count: int) -> None:
    """Measure the cost of finding differences between two members."""
    refs = [block(f"benchmark/input/{number}", 1 << 20) for number in range(count)]
    inventory = Inventory(refs)
    everything = Arc(Identifier(0), Identifier(0))
    peer = Member(Address("peer", 1), 1)
    for differing in (0, 1, 10, count):
        other = Inventory(refs[differing:])
        answers: list[int] = []

        def ask(question: Ask, other: Inventory = other, answers: list[int] = answers) -> Message:
            assert isinstance(question.message, CompareArc)
            reply = handle_compare_arc(other, question.message)
            answers.append(len(encode_reply(reply)))
            return reply

        start_s = time.perf_counter()
        differences = perform(compare_arc(peer, everything, inventory), ask)
        seconds = time.perf_counter() - start_s
        assert len(differences.only_here) == differing
        print(
            f"compared {count} blocks, {differing} missing: {len(answers)} requests, "
            f"{sum(answers)} bytes answered, {seconds * 1000:.0f} ms"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--mb", type=int, default=200)
    parser.add_argument("--block-kb", type=int, default=1024)
    parser.add_argument("--compared", type=int, default=100_000)
    options = parser.parse_args()
    measure_ring(options.nodes, options.mb, options.block_kb)
    measure_comparison(options.compared)


if __name__ == "__main__":
    main()
