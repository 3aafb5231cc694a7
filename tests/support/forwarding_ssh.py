"""A fake ssh command that forwards Unix sockets. The host name selects its behaviour.

The first argument is a log file. Each login appends a line with its host and process id.
"""

import contextlib
import os
import signal
import socket
import sys
import threading

FAILURES = {
    "off": "ssh: connect to host off port 22: No route to host",
    "locked": "alice@locked: Permission denied (publickey).",
}
REASONS = {
    "strict": "administratively prohibited: open failed",
    "apart": "connect failed: No route to host",
}


def copy(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def forward(listener, address, host):
    while True:
        local, _ = listener.accept()
        try:
            remote = None if host in REASONS else socket.create_connection(address)
        except ConnectionRefusedError:
            remote = None
        if remote is None:
            reason = REASONS.get(host, "connect failed: Connection refused")
            print(f"channel 2: open failed: {reason}\r", file=sys.stderr, flush=True)
            local.close()
            continue
        for ends in ((local, remote), (remote, local)):
            threading.Thread(target=copy, args=ends).start()


def listen(path):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"{path}.new")
    listener.listen()
    os.rename(f"{path}.new", path)
    return listener


def main(logins, *words):
    if "-G" in words:
        return
    host, control = words[-1], words[words.index("-S") + 1]
    if "-O" in words:
        with socket.socket(socket.AF_UNIX) as master:
            master.connect(control)
            master.sendall(words[words.index("-L") + 1].encode())
            sys.exit(0 if master.recv(1) else 255)
    with open(logins, "a") as file:
        print(host, os.getpid(), file=file)
    if host in FAILURES:
        print(FAILURES[host], file=sys.stderr)
        sys.exit(255)
    if host == "frozen":
        signal.pause()
    requests = listen(control)
    while True:
        with requests.accept()[0] as request:
            path, address, port = request.recv(1000).decode().split(":")
            target = address.strip("[]"), int(port)
            threading.Thread(target=forward, args=(listen(path), target, host)).start()
            request.sendall(b"y")


if __name__ == "__main__":
    main(*sys.argv[1:])
