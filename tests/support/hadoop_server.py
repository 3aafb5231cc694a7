"""Runs a real Hadoop NameNode and DataNode on this machine, without Hadoop's launch scripts.

The Java classes come from Spark 2.4, which ``scripts/suites/hadoop`` downloads.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import threading
from collections import deque
from collections.abc import Iterator
from pathlib import Path

JARS = Path(__file__).resolve().parents[2] / ".venv-state" / "hadoop"
JERSEY = [
    Path("/usr/share/java") / f"{name}.jar"
    for name in ("jersey1-core", "jersey1-server", "jersey1-servlet", "jsr311-api")
]
"""Debian's paths of the additional jars that WebHDFS needs."""

BLOCK_BYTES = 1 << 20

_JAVA = ("java", "-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
_LOG = """log4j.rootLogger=INFO,out
log4j.appender.out=org.apache.log4j.ConsoleAppender
log4j.appender.out.layout=org.apache.log4j.PatternLayout
log4j.appender.out.layout.ConversionPattern=%p %c{1}: %m%n
"""


def missing() -> str:
    """Return the reason why Hadoop cannot start, or "" if it can."""
    if not shutil.which("java"):
        return "there is no Java"
    return "" if any(JARS.glob("hadoop-hdfs-*.jar")) else "scripts/suites/hadoop fetches Hadoop"


def has_web() -> bool:
    return all(path.exists() for path in JERSEY)


class HadoopServer:
    """A Hadoop daemon process. ``recent_log`` holds its most recent log lines."""

    def __init__(self, folder: Path, kind: str) -> None:
        jars = [folder, f"{JARS}/*", *JERSEY]
        kind = f"org.apache.hadoop.hdfs.server.{kind}"
        self.command = [*_JAVA, "-cp", os.pathsep.join(map(str, jars)), kind]
        self.recent_log: deque[str] = deque(maxlen=50)

    def start(self, *lines: str) -> list[str]:
        """Start the daemon, and wait for log lines that match these patterns in order.

        Return the last group of each match.
        """
        self._process = subprocess.Popen(
            self.command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        assert self._process.stdout is not None
        found = []
        for line in self._process.stdout:
            self.recent_log.append(line)
            if match := re.search(lines[len(found)], line):
                found.append(match[match.re.groups])
                if len(found) == len(lines):
                    self._reader = threading.Thread(target=self._drain_log, daemon=True)
                    self._reader.start()
                    return found
        raise AssertionError(f"{self.command[-1]} has ended: {''.join(self.recent_log)}")

    def _drain_log(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as log:
            self.recent_log.extend(log)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()


class Hadoop:
    """A single-node HDFS cluster.

    Attributes:
        address, web_address: the root URLs for the native client and for WebHDFS.
    """

    def __init__(self, folder: Path) -> None:
        for name in ("hdfs", "datanode"):
            (folder / "webapps" / name).mkdir(parents=True)
        (folder / "log4j.properties").write_text(_LOG)
        self._folder = folder
        self._names = HadoopServer(folder, "namenode.NameNode")
        self._data = HadoopServer(folder, "datanode.DataNode")
        self._ports = dict.fromkeys(("names", "web", "data", "data-web"), "0")
        self._write_config()
        subprocess.run([*self._names.command, "-format"], check=True, capture_output=True)

    def _write_config(self) -> None:
        at = {name: f"127.0.0.1:{port}" for name, port in self._ports.items()}
        settings = {
            "fs.defaultFS": f"hdfs://{at['names']}",
            "dfs.namenode.rpc-address": at["names"],
            "dfs.namenode.http-address": at["web"],
            "dfs.datanode.address": at["data"],
            "dfs.datanode.http.address": at["data-web"],
            "dfs.datanode.ipc.address": "127.0.0.1:0",
            "dfs.webhdfs.enabled": str(has_web()).lower(),
            "dfs.namenode.name.dir": (self._folder / "names").as_uri(),
            "dfs.datanode.data.dir": (self._folder / "data").as_uri(),
            "dfs.namenode.safemode.extension": "0",
            "dfs.replication": "1",
            "dfs.blocksize": str(BLOCK_BYTES),
        }
        description = (
            f"<property><name>{n}</name><value>{v}</value></property>" for n, v in settings.items()
        )
        (self._folder / "hdfs-site.xml").write_text(
            f"<configuration>{''.join(description)}</configuration>"
        )

    def start(self) -> None:
        self._ports["web"], self._ports["names"] = self._names.start(
            r"Jetty bound to port (\d+)", r"NameNode RPC up at: .*:(\d+)"
        )
        self._write_config()
        self.start_data()
        # Write the assigned ports to the configuration, so that a restarted node keeps its address.
        self._write_config()
        self.address = f"hdfs://127.0.0.1:{self._ports['names']}"
        self.web_address = f"webhdfs://127.0.0.1:{self._ports['web']}"

    def start_data(self) -> None:
        self._ports["data"], self._ports["data-web"], _ = self._data.start(
            r"Opened streaming server at .*:(\d+)",
            r"Listening HTTP traffic on .*:(\d+)",
            "Successfully sent block report",
        )

    def kill_data(self) -> None:
        self._data.kill()

    def kill(self) -> None:
        self._data.kill()
        self._names.kill()


@contextlib.contextmanager
def hadoop(folder: Path) -> Iterator[Hadoop]:
    server = Hadoop(folder)
    server.start()
    try:
        yield server
    finally:
        server.kill()
