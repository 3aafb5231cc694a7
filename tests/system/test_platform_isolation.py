"""Only ``map_reduce/system`` checks the platform or uses non-portable APIs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import map_reduce

PACKAGE = Path(map_reduce.__file__).parent

NOT_ON_WINDOWS = (
    # The fork server, and code that only Linux containers need
    *("workers/child/forkserver.py", "workers/child/preload.py", "workers/oom_guard.py"),
    *("workers/pool/forkserver_client.py", "workers/stream_pipes.py"),
    # The connections of on_gpu
    *("workers/gpu/protocol.py", "workers/pool/handle.py"),
    # Nodes and their clients
    *(
        "cli/init_process.py",
        "client/cluster/stop.py",
        "dht/records/parallel.py",
        "server/serve.py",
    ),
    *("server/node_count.py", "session/cluster_command.py", "testing/cluster.py"),
    *("dht/transport/", "workers/user.py"),
    # `up`, the tunnel and engines
    *("cli/ssh_setup/", "session/ssh_master.py", "engines/host.py", "engines/on_ray.py"),
)
"""Modules that can use POSIX-only calls, because their features are rejected earlier on Windows."""

SPECIFIC = re.compile(
    r"""\b(sys\.platform | os\.name | platform\.system\( | ctypes\.(CDLL\(None|windll|WinDLL)
    | (import|from)\ (fcntl|resource|pwd|grp|termios|msvcrt|winreg|_winapi|psutil)
    | os\.(fork|killpg|setsid|getpg\w+|gete?[ug]id|waitid|WNOHANG|register_at_fork|getloadavg
        |sysconf|nice|uname|pread|pwrite|chown|statvfs|mkfifo|sched_\w+|[gs]etxattr|replace|rename
        |O_(CLOEXEC|NOFOLLOW|NONBLOCK|DIRECTORY|BINARY))
    | signal\.(SIG(KILL|HUP|ALRM|USR\d|STOP|CONT|CHLD|QUIT|PIPE)|setitimer|alarm|pthread_\w+)
    | select\.poll | socket\.(AF_UNIX|send_fds) | time\.tzset)\b
    | (open|Path|listdir|exists)\(f?"/proc""",
    re.VERBOSE,
)


def specific_lines(path):
    lines = path.read_text(encoding="utf-8").splitlines()
    return [line.strip() for line in lines if SPECIFIC.search(line.partition("  # ")[0])]


@pytest.mark.long
def test_platform_specific_code_is_confined_to_allowed_modules():
    found = {
        path.relative_to(PACKAGE).as_posix(): lines
        for path in PACKAGE.rglob("*.py")
        if (lines := specific_lines(path))
    }
    allowed = ("system/", *NOT_ON_WINDOWS)
    assert {name: lines for name, lines in found.items() if not name.startswith(allowed)} == {}
    assert [start for start in allowed if not any(name.startswith(start) for name in found)] == []
