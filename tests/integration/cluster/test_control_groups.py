"""Worker memory limits for a node inside a cgroup, as in a container."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from waiting import eventually

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import MapError, WorkerDiedError

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]
WAIT_S = 60
SLOTS = 2
SCALE = 4
"""The manifest's memory limits are divided by this factor, so that tests reach them quickly."""


def manifest_mb() -> tuple[int, int]:
    """Return the node's and each worker's memory limit in the Kubernetes manifest, in MiB."""
    *_, nodes = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text(encoding="utf-8"))
    [container] = nodes["spec"]["template"]["spec"]["containers"]
    settings = {variable["name"]: variable.get("value", "") for variable in container["env"]}
    memory = container["resources"]["limits"]["memory"]
    return int(memory.removesuffix("Gi")) << 10, int(settings["MR_WORKER_MEMORY_MB_MAX"])


class Group:
    """A cgroup with a memory limit, which counts OOM kills.

    With cgroup v2, running out of memory kills the whole group, as on Kubernetes. With v1, it kills
    a single process.
    """

    def __init__(self, memory_bytes: int) -> None:
        own = {
            controllers: path.lstrip("/")
            for _, controllers, path in (
                line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()
            )
        }
        groups = Path("/sys/fs/cgroup")
        name = f"map-reduce-test-{os.getpid()}"
        if "memory" in own:
            self.folder = groups / "memory" / own["memory"] / name
            self.folder.mkdir()
            self._counts = "memory.oom_control"
            self._write("memory.limit_in_bytes", memory_bytes)
        else:
            (groups / "cgroup.subtree_control").write_text("+memory")
            self.folder = groups / name
            self.folder.mkdir()
            self._counts = "memory.events"
            self._write("memory.max", memory_bytes)
            self._write("memory.oom.group", 1)

    def _write(self, name: str, value: int) -> None:
        (self.folder / name).write_text(str(value))

    @property
    def victims(self) -> int:
        lines = (self.folder / self._counts).read_text().splitlines()
        return int(dict(line.split() for line in lines)["oom_kill"])

    def close(self) -> None:
        def is_removed() -> bool:
            # Removal fails while the group's last process is still exiting.
            with contextlib.suppress(OSError):
                self.folder.rmdir()
            return not self.folder.exists()

        eventually(is_removed, what=f"the removal of {self.folder}")


@pytest.fixture
def group() -> Iterator[Group]:
    if not sys.platform.startswith("linux"):
        pytest.skip("control groups are Linux's")
    try:
        new_group = Group((manifest_mb()[0] << 20) // SCALE)
    except OSError as error:
        pytest.skip(f"no control group for memory can be made here: {error}")
    yield new_group
    new_group.close()


@contextlib.contextmanager
def node_in(group: Group, slots: int, **settings: str) -> Iterator[str]:
    """Run a node in the cgroup and yield its address. Assert that no process was OOM-killed."""
    enter = f'echo $$ >{group.folder}/cgroup.procs && exec "$0" -m map_reduce node --port 0'
    node = subprocess.Popen(
        ["sh", "-c", enter, sys.executable],
        env={**os.environ, "MR_SLOTS": str(slots), **settings},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert node.stdout is not None
        yield node.stdout.readline().split()[1]
        assert node.poll() is None
        assert group.victims == 0
    finally:
        node.terminate()
        node.communicate(timeout=WAIT_S)


def grows(number: int, item: Any) -> list[tuple[int, int]]:
    ballast = []
    while True:
        ballast.append(b"x" * (1 << 20))


def counted(key: int, values: list[int]) -> int:
    return sum(values)


def count_again(server: ServerInterface) -> None:
    job = server.startup(range(10), lambda number, item: [(item % 2, item)], counted)
    assert job.result(WAIT_S) == {0: 20, 1: 25}


def test_node_survives_worker_running_out_of_memory(group: Group) -> None:
    bound = str(manifest_mb()[1] // SCALE)
    with (
        node_in(group, SLOTS, MR_WORKER_MEMORY_MB_MAX=bound) as address,
        ServerInterface(address, quiet=True) as server,
    ):
        with pytest.raises(MapError, match="MemoryError"):
            server.startup(range(64), grows, counted).result(WAIT_S)
        count_again(server)


@pytest.mark.slow
@pytest.mark.real_time("the node has to look at its workers before they have filled the memory")
def test_node_survives_many_workers_without_memory_limit(group: Group) -> None:
    with node_in(group, 8) as address, ServerInterface(address, quiet=True) as server:
        with pytest.raises(WorkerDiedError, match="more than the others"):
            server.startup(range(64), grows, counted).result(WAIT_S)
        count_again(server)
