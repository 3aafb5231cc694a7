"""Runs SeaweedFS as a second S3 implementation. ``scripts/suites/seaweedfs`` installs it."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from store_servers import KEY, SECRET, S3Server
from waiting import eventually

from map_reduce.readers.storage import connections


@contextlib.contextmanager
def seaweed_server(program: str, folder: Path) -> Iterator[S3Server]:
    """Run the program ``weed`` on loopback, with its data in this folder."""
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    user = {"name": "tests", "credentials": credentials, "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    ports = _choose_ports()
    command = [
        *(program, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"),
        *("-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=32"),
        *("-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"),
        *("-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"),
        *(f"-{name}={port}" for name, port in ports.items()),
    ]
    with (
        open(folder / "log", "wb") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            eventually(lambda: _is_listening(ports["s3.port"]))
            server = S3Server(f"http://127.0.0.1:{ports['s3.port']}")
            yield server
            # Drop the file system client, to release its connections.
            del server.files
        finally:
            connections.disconnect()
            process.kill()


def _choose_ports() -> dict[str, int]:
    """Choose free ports in advance, because the server's components must know each other's."""
    ports = {}
    with contextlib.ExitStack() as sockets:
        for part in ("master", "volume", "filer", "s3"):
            for kind in ("port", "port.grpc"):
                listener = sockets.enter_context(socket.create_server(("127.0.0.1", 0)))
                ports[f"{part}.{kind}"] = listener.getsockname()[1]
    return ports


def _is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0
