"""Starts the dashboard, either from a script or for the ``map-reduce dashboard`` command."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from html import escape
from pathlib import Path

from map_reduce.client.cluster.connect import is_cluster_unspecified, open_cluster
from map_reduce.client.dashboard.script_source import ScriptSource
from map_reduce.client.dashboard.server import DashboardServer
from map_reduce.client.dashboard.sources import ClusterSource
from map_reduce.client.reporting.formatting import format_cluster
from map_reduce.errors import NoNodeError
from map_reduce.session.cluster import Session
from map_reduce.system import IS_LINUX, signals
from map_reduce.system.files import discard_file
from map_reduce.util.user_folders import state_folder

DRAIN_S_MAX = 2.5
"""Maximum time that an exiting script waits for open pages to fetch its jobs' final state."""


def start_dashboard(session: Session, port: int = 0) -> DashboardServer:
    """Serve the dashboard for the session's cluster until ``session`` is closed.

    Raises:
        ConfigError: the port is already in use.
    """
    where = "inside this program" if session.is_embedded else format_cluster(session.cluster_id)
    server = DashboardServer(ClusterSource(session, where), port=port)
    session.add_close_callback(partial(server.close, DRAIN_S_MAX))
    return server


def serve(
    address: str | None, certs: Path | None, port: int, host_names: Sequence[str], *, browser: bool
) -> int:
    """Run ``map-reduce dashboard`` until Ctrl-C.

    Raises:
        NoNodeError: there is no cluster at the given address.
        ConfigError: the port is already in use, or the certificates cannot be used.
    """
    with contextlib.ExitStack() as cleanup:
        cluster = None
        try:
            session = open_cluster(address, certs)
        except NoNodeError as error:
            if error.untrusted or not is_cluster_unspecified(address):
                raise
            print("No cluster is configured, so the dashboard shows local jobs.")
        else:
            cleanup.callback(session.close)
            cluster = ClusterSource(session, format_cluster(session.cluster_id))
        server = DashboardServer(ScriptSource(cluster), port=port, reached_by=host_names)
        cleanup.callback(server.close)
        print(
            f"Open the dashboard with this one-time link (Ctrl-C to stop):\n\n    {server.link()}\n"
        )
        sys.stdout.flush()
        if browser and can_open_gui_browser():
            cleanup.enter_context(open_in_browser(server.link()))
        signals.InterruptibleEvent().wait()
    return 0


def can_open_gui_browser() -> bool:
    """Return whether a graphical browser can be opened. A text browser would block the terminal."""
    if not sys.stdout.isatty():
        return False
    screens = ("DISPLAY", "WAYLAND_DISPLAY")
    return not IS_LINUX or any(os.environ.get(name) for name in screens)


@contextlib.contextmanager
def open_in_browser(link: str) -> Iterator[None]:
    """Open the link in the user's browser.

    The link is passed through a file that only this user can read. Other users of the machine can
    see the browser's command line, and could otherwise use the one-time link first.
    """
    # Imported lazily, because it is rarely needed.
    import webbrowser

    folder = state_folder()
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    # mkstemp creates the file with mode 600.
    descriptor, path = tempfile.mkstemp(dir=folder, suffix=".html")
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(
                f'<!doctype html><meta http-equiv="refresh" content="0; url={escape(link)}">'
                f'<a href="{escape(link)}">map-reduce</a>'
            )
        # Close the file first, because on Windows an open file can be locked against other
        # processes.
        webbrowser.open(Path(path).as_uri())
        yield
    finally:
        discard_file(path)
