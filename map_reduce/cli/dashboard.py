"""The command ``map-reduce dashboard``."""

from __future__ import annotations

import argparse

from map_reduce.client.dashboard.serving import serve


def open_dashboard(options: argparse.Namespace) -> int:
    """Serve the dashboard of a cluster until Ctrl-C."""
    return serve(
        options.address,
        options.certs_folder,
        options.port,
        options.host_name,
        browser=not options.no_browser,
    )
