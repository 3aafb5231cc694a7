"""The agent, a program that runs on a host while ``up`` or ``down`` is connected to it.

Its source is sent over ssh, so it uses only the standard library. It reads requests from standard
input. Each request is a line of JSON, followed by the contents of any files, and each reply is a
single line. The agent manages these files on the host:

    FOLDER/CLUSTER/ADDRESS/     one per node, since hosts can share a home folder; it keeps its
                                name if the host gets another address
        releases/ID/            a virtual environment
        certs/, data/, node.log
        node.json               the node's process id and setup, written when the node is up
        leaving.json            the same file, renamed when the node is asked to stop
"""

from __future__ import annotations

import configparser
import contextlib
import errno
import hashlib
import json
import os
import platform
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import time
import venv
import zipfile
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

REPLY_MARK = "map-reduce-reply:"
"""Prefix that distinguishes the agent's replies from the output of shell startup files."""

OWNER_VARIABLE = "MAP_REDUCE_NODE_FOLDER"
"""Environment variable that identifies a node's processes, since all descendants inherit it."""

WORKER_VARIABLES = "MR_WORKER_VARIABLES"
"""Environment variable that lists the names of the variables to pass to workers.

If the host sets this variable too, the two lists are combined.
"""

CONNECT_S_MAX = 5.0
START_S_MAX = 120.0
LIST_S_MAX = 20.0
HANDOVER_S = 10.0
EXIT_S_MAX = 20.0
POLL_S = 0.05
LOG_BYTES_MAX = 10 << 20

KERNEL_SOURCES = "map_reduce/_kernel_sources"
"""Folder in which the build puts the C sources from ``native/`` in an installed package."""

IS_COMPILED = "from map_reduce.util.native import compiled; print(compiled is not None)"


class StepError(Exception):
    """A request to the agent failed. The message explains the cause and the fix."""


def describe_platform() -> tuple[str, str, tuple[int, ...]]:
    """Return the operating system, the CPU architecture and the glibc version."""
    library, version = platform.libc_ver()
    glibc = tuple(map(int, version.split(".")[:2])) if library == "glibc" else ()
    return sys.platform, platform.machine(), glibc


def digest_files(files: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()


def read_certificates(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text("ascii") for path in folder.glob("*.pem")}


def find_closed_ports(targets: Iterable[tuple[str, int]]) -> list[tuple[str, int, str]]:
    """Return ``(address, port, reason)`` for each target that does not accept a connection."""

    def try_port(target: tuple[str, int]) -> tuple[str, int, str]:
        address, port = target
        try:
            socket.create_connection((address, port), CONNECT_S_MAX).close()
        except OSError as error:
            return address, port, error.strerror or str(error)
        return address, port, ""

    with ThreadPoolExecutor(32) as pool:
        return [outcome for outcome in pool.map(try_port, targets) if outcome[2]]


def unpack_wheel(wheel: Path, prefix: Path, packages: Path) -> None:
    """Install a wheel, including its scripts, into the virtual environment ``prefix``."""
    folders = {"purelib": packages, "platlib": packages, "scripts": prefix / "bin", "data": prefix}
    with zipfile.ZipFile(wheel) as archive:
        for entry in archive.infolist():
            top, *below = entry.filename.split("/")
            if entry.is_dir():
                continue
            if top in ("", "..") or ".." in below:
                raise StepError(
                    f"{wheel.name} contains the unsafe path {entry.filename}; use another version"
                )
            target = packages / entry.filename
            if top.endswith(".data") and len(below) > 1:
                target = folders.get(below[0], prefix / "include").joinpath(*below[1:])
            target.parent.mkdir(parents=True, exist_ok=True)
            with archive.open(entry) as source, open(target, "wb") as file:
                shutil.copyfileobj(source, file)
            if target.parent == prefix / "bin" and target.read_bytes().startswith(b"#!python"):
                _write_program(target, target.read_text("utf-8").partition("\n")[2])
            elif entry.external_attr >> 16 & 0o100:
                target.chmod(0o700)
            if top.endswith(".dist-info") and below == ["entry_points.txt"]:
                _write_entry_points(target, prefix / "bin")


def _write_entry_points(listing: Path, folder: Path) -> None:
    parser = configparser.ConfigParser(delimiters=("=",), interpolation=None, strict=False)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read(listing, "utf-8")
    for name, entry in parser.items("console_scripts") if "console_scripts" in parser else ():
        function = entry.partition("[")[0].replace(" ", "")
        code = f"import pkgutil, sys\nsys.exit(pkgutil.resolve_name({function!r})())\n"
        _write_program(folder / Path(name).name, code)


def _write_program(path: Path, code: str) -> None:
    """Write an executable script that runs ``code`` with the Python in the same folder.

    The script's second line is both a shell command and a Python string. Unlike a shebang line, it
    can contain a long path with spaces.
    """
    python = shlex.quote(str(path.parent / "python"))
    path.write_text(f"#!/bin/sh\n'''exec' {python} \"$0\" \"$@\"\n' '''\n{code}", "utf-8")
    path.chmod(0o700)


def _read_process(pid: int, name: str) -> list[bytes]:
    """Return the NUL-separated fields of the file ``/proc/PID/NAME``.

    The list is empty if the process has exited, or if permission is denied.
    """
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().split(b"\0")
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return []


def _list_processes() -> list[int]:
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]


def _kill_stale_agents(title: str) -> None:
    """Kill agents left over from interrupted commands, so they cannot undo this agent's work.

    An agent is identified by the process name that it sets.
    """
    # Linux truncates process names to 15 characters.
    name = f"mr-up-{hashlib.sha256(title.encode()).hexdigest()[:9]}"
    for pid in _list_processes():
        if _read_process(pid, "comm") == [f"{name}\n".encode()]:
            _send_signal(pid, signal.SIGKILL)
    # Some sandboxes do not allow renaming a process.
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(name)


def _find_other_cluster(own_id: str, address: str, port: int) -> str:
    """Return the id of another cluster for which ``up`` started a node on this port, or "".

    The id is taken from the node's command line, which other users can also read.
    """
    seed = f"--join=[{address}]:{port}" if ":" in address else f"--join={address}:{port}"
    for pid in _list_processes():
        words = [*map(os.fsdecode, _read_process(pid, "cmdline"))]
        if words[1:4] == ["-m", "map_reduce", "node"] and seed in words:
            match Path(words[0]).parts:
                case (*_, cluster_id, node, "releases", _, "bin", "python"):
                    if cluster_id != own_id and node == address.replace(":", "-"):
                        return str(cluster_id)
    return ""


def _is_foreign_address(address: str) -> bool:
    """Return whether none of this host's interfaces has the address."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def _choose_folder_name(address: str, taken: Collection[str]) -> str:
    """Return the name for a new node's folder. Another host can have had the address before."""
    name = address.replace(":", "-")
    while name in taken:
        name += "+"
    return name


def _list_packages(prefix: Path) -> str:
    return " ".join(sorted(path.name for path in prefix.glob("lib/*/site-packages/*.dist-info")))


def _send_signal(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    until_s = time.monotonic() + seconds
    while not (is_met := condition()) and time.monotonic() < until_s:
        time.sleep(POLL_S)
    return is_met


def _last_lines(output: bytes) -> str:
    return " / ".join(output.decode(errors="replace").strip().splitlines()[-3:])


class HostAgent:
    """Executes requests on a host. Each public method is a request, starting with ``inspect``."""

    def __init__(self) -> None:
        # Keys must be private, but the files that jobs save need the user's original umask.
        self._users_umask = os.umask(0o077)
        self._folder = Path()
        self._address = ""
        self._listeners: list[socket.socket] = []

    def inspect(
        self,
        name: str,
        folder: str,
        cluster_id: str,
        address: str,
        port: int,
        *,
        follows_ssh: bool = False,
        node_folder: str = "",
        other_folders: Collection[str] = (),
    ) -> dict[str, Any]:
        """Return the fields of this host's ``HostFacts``.

        Args:
            address: the node's address, or "" to use the address that ssh connected to.
            follows_ssh: whether to use that address too if the host has lost ``address``.
            node_folder: the name of the node's folder, or "" for a new host.
            other_folders: the folder names of the other hosts, which a new host must avoid.
        """
        if not Path("/proc/self/environ").exists():
            raise StepError("does not run Linux; start its node with map-reduce node")
        _kill_stale_agents(f"{cluster_id} {name}")
        connection = os.environ.get("SSH_CONNECTION", "").split()
        ssh_address = connection[2] if len(connection) == 4 else ""
        self._address = address or ssh_address
        if follows_ssh and ssh_address not in ("", address) and _is_foreign_address(address):
            self._address = ssh_address
        if not self._address:
            raise StepError("does not report its address; specify it, as in HOST=ADDRESS")
        base = Path.home() / os.path.expanduser(folder)
        node_folder = node_folder or _choose_folder_name(self._address, other_folders)
        self._folder = base / cluster_id / node_folder
        existing = next(path for path in (self._folder, *self._folder.parents) if path.exists())
        node = self._read_node("node.json")
        python = Path(sys._base_executable).resolve()  # type: ignore[attr-defined]
        return {
            "address": self._address,
            "is_ssh_address": self._address == ssh_address,
            "clock_s": time.time(),
            "folder": str(self._folder),
            "platform": describe_platform(),
            "free_bytes": shutil.disk_usage(existing).free,
            "releases": [
                path.parent.name
                for path in self._folder.glob("releases/*/complete")
                if (path.parent / "bin" / "python").resolve() == python
                and path.read_text() == _list_packages(path.parent)
            ],
            "certificates": digest_files(read_certificates(self._folder / "certs")),
            "running": node and node["setup"],
            "other_cluster": _find_other_cluster(cluster_id, self._address, port),
        }

    def listen(self, ports: list[int]) -> None:
        """Listen on the node's ports until it starts, so that other hosts can test them."""
        # Clean up after a killed node or an interrupted command.
        self.stop()
        family = socket.AF_INET6 if ":" in self._address else socket.AF_INET
        for port in ports:
            try:
                listener = socket.create_server((self._address, port), family=family, backlog=4096)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    raise StepError(
                        f"port {port} is in use; stop the program that uses it, or choose other "
                        "ports with --port"
                    ) from error
                raise StepError(
                    f"cannot listen on {self._address} ({error.strerror}); specify one of the "
                    "host's own addresses, as in HOST=ADDRESS"
                ) from error
            self._listeners.append(listener)

    def try_ports(self, targets: list[tuple[str, int]]) -> list[tuple[str, int, str]]:
        return find_closed_ports(targets)

    def install(self, release: str, files: dict[str, int]) -> bool:
        """Receive wheels and install them, and return whether the C extension works.

        ``files`` maps the name of each wheel to its size.
        """
        prefix = self._folder / "releases" / release
        # Remove the leftovers of an interrupted installation.
        shutil.rmtree(prefix, ignore_errors=True)
        try:
            venv.create(prefix, symlinks=True)
            (packages,) = prefix.glob("lib/python*/site-packages")
            for name, size in files.items():
                with open(prefix / name, "wb") as file:
                    while size and (chunk := sys.stdin.buffer.read(min(size, 1 << 20))):
                        size -= file.write(chunk)
                unpack_wheel(prefix / name, prefix, packages)
                (prefix / name).unlink()
            is_compiled = self._check(prefix) or self._build_c_extension(prefix, packages)
        except BaseException:
            shutil.rmtree(prefix, ignore_errors=True)
            raise
        (prefix / "complete").write_text(_list_packages(prefix))
        return is_compiled

    def _check(self, prefix: Path) -> bool:
        code = f"import map_reduce.server.serve; {IS_COMPILED}"
        done = subprocess.run(
            [prefix / "bin" / "python", "-I", "-c", code], input=b"", capture_output=True
        )
        if done.returncode:
            raise StepError(
                f"{sys.executable} cannot run map-reduce ({_last_lines(done.stderr)}); specify a "
                "complete Python with --python"
            )
        return done.stdout.split()[-1:] == [b"True"]

    def _build_c_extension(self, prefix: Path, packages: Path) -> bool:
        """Build the C extension, if its sources were sent and this host has a compiler."""
        sources = sorted(packages.glob(f"{KERNEL_SOURCES}/*.c"))
        compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if not sources or compiler is None:
            return False
        target = packages / "map_reduce" / f"_kernel{sysconfig.get_config_var('EXT_SUFFIX')}"
        flags = ["-shared", "-fPIC", "-O3", "-fwrapv", "-DNDEBUG", "-fvisibility=hidden"]
        command = [compiler, *flags, f"-I{sysconfig.get_path('include')}", "-o", str(target)]
        done = subprocess.run([*command, *sources], input=b"", capture_output=True)
        return done.returncode == 0 and self._check(prefix)

    def write_certificates(self, certificates: dict[str, str]) -> None:
        """Replace the certificate files, each one atomically."""
        folder = self._folder / "certs"
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in certificates.items():
            (folder / "new").write_text(text, "ascii")
            os.replace(folder / "new", folder / name)

    def start(self, setup: dict[str, Any], own: dict[str, str], seeds: list[str]) -> None:
        """Start the node in a new session, and wait until it has joined a ring."""
        while self._listeners:
            self._listeners.pop().close()
        programs = self._folder / "releases" / setup["release"] / "bin"
        environment = {
            **{name: text for name, text in os.environ.items() if not name.startswith("SSH_")},
            "PATH": f"{programs}{os.pathsep}{os.environ.get('PATH', os.defpath)}",
            **setup["environment"],
            **own,
            "MR_CERTS_FOLDER": str(self._folder / "certs"),
            "MR_DATA_FOLDER": str(self._folder / "data"),
            OWNER_VARIABLE: str(self._folder),
        }
        if WORKER_VARIABLES in setup["environment"] and WORKER_VARIABLES in os.environ:
            environment[WORKER_VARIABLES] += f" {os.environ[WORKER_VARIABLES]}"
        log = self._folder / "node.log"
        if log.exists() and log.stat().st_size > LOG_BYTES_MAX:
            os.replace(log, log.with_suffix(".old.log"))
        reading, writing = os.pipe()
        command = [str(programs / "python"), "-m", "map_reduce", "node", "--found"]
        command += [f"--ready-fd={writing}", *(f"--join={seed}" for seed in seeds)]
        with open(log, "ab") as output:
            log_start = output.tell()
            node = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self._folder,
                env=environment,
                pass_fds=[writing],
                start_new_session=True,
                umask=self._users_umask,
            )
        os.close(writing)
        with open(reading, "rb") as ready:
            if select.select([ready], [], [], START_S_MAX)[0] and ready.readline():
                new = self._folder / "node.new"
                new.write_text(json.dumps({"pid": node.pid, "setup": setup}))
                os.replace(new, self._folder / "node.json")
                return
        # The node might still be writing its error message.
        _wait_until(lambda: node.poll() is not None, 5.0)
        self._kill_processes()
        reason = _last_lines(log.read_bytes()[log_start:]) or f"silent for {START_S_MAX:g} s"
        raise StepError(f"its node did not start ({reason}); see {log} on that host")

    def remove_other_releases(self, release: str) -> None:
        for path in self._folder.glob("releases/*"):
            if path.name != release:
                # Errors can be ignored, because the next upgrade tries again.
                shutil.rmtree(path, ignore_errors=True)

    def list_jobs(self, port: int) -> list[dict[str, Any]]:
        """Return the cluster's jobs, by running ``jobs --json`` with the node's own release.

        The client cannot query the node itself if the two have different protocols.
        """
        if (node := self._read_node("node.json")) is None:
            raise StepError("its node is not running")
        python = self._folder / "releases" / node["setup"]["release"] / "bin" / "python"
        host = f"[{self._address}]" if ":" in self._address else self._address
        command = [str(python), "-m", "map_reduce", "jobs", "--json", f"--address={host}:{port}"]
        try:
            done = subprocess.run(
                command,
                input=b"",
                capture_output=True,
                cwd=self._folder,
                env={**os.environ, "MR_CERTS_FOLDER": str(self._folder / "certs")},
                timeout=LIST_S_MAX,
            )
        except subprocess.TimeoutExpired:
            raise StepError(f"its node did not respond within {LIST_S_MAX:g} s") from None
        try:
            jobs: list[dict[str, Any]] = json.loads(done.stdout)
        except ValueError:
            raise StepError(f"map-reduce jobs failed ({_last_lines(done.stderr)})") from None
        return jobs

    def stop(self) -> None:
        """Let the node hand over its data and exit, then kill its remaining processes."""
        with contextlib.suppress(FileNotFoundError):
            os.replace(self._folder / "node.json", self._folder / "leaving.json")
        if node := self._read_node("leaving.json"):
            handover_s = float(node["setup"]["environment"].get("MR_HANDOVER_S_MAX", HANDOVER_S))
            _send_signal(node["pid"], signal.SIGTERM)
            _wait_until(lambda: not self._owns_process(node["pid"]), 2 * handover_s + EXIT_S_MAX)
        self._kill_processes()
        (self._folder / "leaving.json").unlink(missing_ok=True)

    def delete(self) -> None:
        """Delete all of this node's files from the host."""
        if self._folder.exists():
            shutil.rmtree(self._folder)
        # The parent folder is kept if other nodes share it.
        with contextlib.suppress(OSError):
            self._folder.parent.rmdir()

    def _read_node(self, name: str) -> dict[str, Any] | None:
        """Return the contents of a node's state file, or None if the node is not running."""
        try:
            node: dict[str, Any] = json.loads((self._folder / name).read_text())
        except (FileNotFoundError, ValueError):
            # A power failure can leave the file empty.
            return None
        return node if self._owns_process(node["pid"]) else None

    def _owns_process(self, pid: int) -> bool:
        return os.fsencode(f"{OWNER_VARIABLE}={self._folder}") in _read_process(pid, "environ")

    def _kill_processes(self) -> None:
        def kill() -> bool:
            found = [*filter(self._owns_process, _list_processes())]
            for pid in found:
                _send_signal(pid, signal.SIGKILL)
            return not found

        if not _wait_until(kill, EXIT_S_MAX):
            raise StepError("its node's processes did not exit; check its disks, or restart it")


def _reply(**fields: Any) -> None:
    print(f"\n{REPLY_MARK}{json.dumps(fields)}", flush=True)


def serve_requests() -> None:
    """Serve requests until standard input is closed."""
    agent = HostAgent()
    for line in sys.stdin.buffer:
        request, arguments = json.loads(line)
        try:
            _reply(result=getattr(agent, request)(**arguments))
        except (StepError, OSError) as error:
            hint = (
                "; correct that, or choose another --folder" if isinstance(error, OSError) else ""
            )
            _reply(error=f"{error}{hint}")
            if "files" in arguments:
                # Stop, because the files' unread bytes would be parsed as requests.
                return


if __name__ == "__main__":
    serve_requests()
