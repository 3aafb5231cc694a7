"""Hosts that have only a network and a file server in common. Needs root, bindfs and mkfs.ext4.

    outside                  on host N
    FOLDER/host-N/disk       FOLDER/disk      a file system of its own, in a sparse file
    FOLDER/server            FOLDER/shared    a mount of its own, so with its own device number

Each host also has its own name, boot id, processes and shared memory. FUSE imitates the file
server, so its bytes are not on the links, and its speed has no limit.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import psutil

from lib.namespaces import Host, network, run_tool

TOOLS = ("ip", "tc", "unshare", "bindfs", "mkfs.ext4")
OWN_PROCESSES = ("unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
WAIT_S_MAX = 300.0
POLL_S = 0.05

MOUNT_OPTIONS = "fsname=files:/shared,subtype=glusterfs,attr_timeout=0,entry_timeout=0"
"""The mount is listed as a network file system, and shows the changes of other hosts at once."""

BOOT = """
hostname "${PWD##*/}"
mount --bind boot_id /proc/sys/kernel/random/boot_id
mount --bind hosts /etc/hosts
mount -t tmpfs shm /dev/shm
mount --rbind . "${PWD%/*}"
cd "$HOME"
"$@"
exit
"""
"""Runs in the host's folder. The shell stays, to collect the processes that have ended."""


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not condition():
        if time.monotonic() > deadline_s:
            raise RuntimeError(f"waited {WAIT_S_MAX:g} s for {what}")
        time.sleep(POLL_S)


class DiskHost:
    """A host with its mounts and programs, which last until ``stack`` is closed."""

    def __init__(self, link: Host, folder: Path, stack: contextlib.ExitStack) -> None:
        self.link = link
        self.folder = folder
        self.root = folder / f"host-{link.address.rpartition('.')[2]}"
        self.disk = self.root / "disk"
        self.log = self.root / "log"
        self._programs: list[subprocess.Popen[bytes]] = []
        self.root.mkdir()
        stack.callback(shutil.rmtree, self.root)
        (self.root / "boot_id").write_text(f"{uuid.uuid4()}\n")
        self._mount_disk(stack)
        self._file_client = self._mount_shared_folder(stack)
        stack.callback(self.kill)

    def _mount_disk(self, stack: contextlib.ExitStack) -> None:
        image = self.root / "disk.img"
        image.touch()
        os.truncate(image, shutil.disk_usage(self.folder).free)
        run_tool("mkfs.ext4", "-q", "-m0", "-O", "^has_journal,^resize_inode", str(image))
        self.disk.mkdir()
        # With "discard", the room of deleted files returns to the real disk.
        run_tool("mount", "-o", "loop,discard,noinit_itable", str(image), str(self.disk))
        stack.callback(run_tool, "umount", "--lazy", str(self.disk))

    def _mount_shared_folder(self, stack: contextlib.ExitStack) -> psutil.Process:
        shared = self.root / "shared"
        shared.mkdir()
        client = psutil.Popen(["bindfs", "-f", "-o", MOUNT_OPTIONS, self.folder / "server", shared])
        stack.callback(client.wait, WAIT_S_MAX)
        stack.callback(client.kill)
        wait_until(shared.is_mount, f"bindfs to mount {shared}")
        stack.callback(run_tool, "umount", "--lazy", str(shared))
        return client

    def start(self, *command: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a program in the host's home folder, which is its disk."""
        home = str(self.folder / "disk")
        env = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
        boot = (*OWN_PROCESSES, "--uts", "--ipc", "bash", "-ec", BOOT, "boot")
        with self.log.open("ab") as log:
            program = subprocess.Popen(
                self.link.command(*boot, *command),
                cwd=self.root,
                env={**env, "HOME": home, "TMPDIR": home, **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._programs.append(program)
        return program

    def kill(self) -> None:
        """Cut the power. The link goes first, so that no peer sees its connections close."""
        run_tool("ip", "-n", self.link.switch, "link", "set", self.link.port, "down")
        for program in self._programs:
            program.kill()
            program.wait(WAIT_S_MAX)

    def link_bytes(self) -> tuple[int, int]:
        """Return the bytes that the host has sent, and those that it has received."""
        shown = run_tool("ip", "-n", self.link.name, "-s", "-j", "link", "show", "uplink")
        counts = json.loads(shown)[0]["stats64"]
        return counts["tx"]["bytes"], counts["rx"]["bytes"]

    def file_server_bytes(self) -> int:
        """Return the bytes that the host has read from the shared folder or written to it."""
        # bindfs writes each of them once: to the kernel, or to the file.
        return int(self._file_client.io_counters().write_chars)

    def disk_bytes(self) -> int:
        """Return the room in use, including that of open files without a name."""
        return shutil.disk_usage(self.disk).used


@contextlib.contextmanager
def disk_hosts(number: int, folder: Path) -> Iterator[Sequence[DiskHost]]:
    """Yield hosts with empty disks that have mounted ``folder / "server"``."""
    with network(number) as links, contextlib.ExitStack() as stack:
        hosts = [DiskHost(link, folder, stack) for link in links]
        names = "".join(f"{host.link.address} {host.root.name}\n" for host in hosts)
        for host in hosts:
            (host.root / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        yield hosts
