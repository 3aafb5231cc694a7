"""The commands that list and clear the cache."""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator
from contextlib import contextmanager

from map_reduce.cache.store import CacheListing, ManagedStore, short_label
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.reporting.formatting import format_size, format_timestamp, printable
from map_reduce.errors import ConfigError, NoNodeError, did_you_mean
from map_reduce.server.cache import open_folder_cache
from map_reduce.server.configs import NodeConfig
from map_reduce.server.discovery import find_cluster


def list_cache(options: argparse.Namespace) -> int:
    """Run ``map-reduce cache``, which prints the cache's usage by job."""
    with _open_cache(options) as cache:
        listing = cache.listing()
    if options.json:
        jobs = [job._asdict() for job in listing.jobs]
        print(json.dumps({**listing._asdict(), "jobs": jobs}, indent=1))
    else:
        print(_format_listing(listing))
    return 0


def clear_cache(options: argparse.Namespace) -> int:
    """Run ``map-reduce cache clear``, which deletes all entries or only some of them."""
    if options.outdated:
        return _clear_outdated(options)
    with _open_cache(options) as cache:
        listing = cache.listing()
        jobs = listing.jobs
        if options.name is not None:
            jobs = [job for job in jobs if job.label == short_label(options.name)]
            if not jobs:
                hint = did_you_mean(options.name, [job.label for job in listing.jobs])
                raise ConfigError(
                    f"the cache in {listing.place} has no job named {options.name!r}"
                    + (hint or "; `map-reduce cache` lists the names")
                )
        cache.clear(options.name)
    size = format_size(sum(job.size_bytes for job in jobs))
    print(f"deleted {size} from the cache in {listing.place}")
    return 0


def _clear_outdated(options: argparse.Namespace) -> int:
    if options.name is not None:
        raise ConfigError("--outdated applies to all jobs; use either a name or --outdated")
    with _open_cache(options) as cache:
        listing = cache.listing()
        cache.clear_outdated()
    size = format_size(sum(job.outdated_bytes for job in listing.jobs))
    print(f"deleted {size} of outdated entries from the cache in {listing.place}")
    return 0


@contextmanager
def _open_cache(options: argparse.Namespace) -> Iterator[ManagedStore]:
    """Open the cache that a job would use: the cluster's cache, or else the local folder."""
    if options.scripts and options.address is not None:
        raise ConfigError("--scripts and --address both select a cache; use only one of them")
    if options.scripts or find_cluster(options.address) is None:
        yield open_folder_cache(NodeConfig.from_environment())
        return
    try:
        session = open_cluster(options.address, options.certs_folder)
    except NoNodeError as error:
        raise NoNodeError(f"{error}. For the local cache, add --scripts") from error
    with session:
        yield session.ring_cache


def _format_listing(listing: CacheListing) -> str:
    total = format_size(sum(job.size_bytes for job in listing.jobs))
    summary = f"{total} of {format_size(listing.limit_bytes)} used in {listing.place}"
    if not listing.jobs:
        return f"the cache is empty: {summary}"
    outdated_bytes = sum(job.outdated_bytes for job in listing.jobs)
    rows = [("job", "entries", "size", "outdated", "last used")]
    rows += (
        (
            printable(job.label) or "?",
            f"{job.entries:,}",
            format_size(job.size_bytes),
            f"{job.outdated_entries:,}",
            format_timestamp(job.used_at_s),
        )
        for job in listing.jobs
    )
    width = max(len(row[0]) for row in rows)
    lines = []
    for job, entries, size, outdated, used in rows:
        column = f"{outdated:>9}  " if outdated_bytes else ""
        lines.append(f"{job:<{width}}  {entries:>9}  {size:>8}  {column}{used}")
    lines.append(summary)
    if outdated_bytes:
        lines.append(
            f"{format_size(outdated_bytes)} is outdated: an earlier release has stored it, and it "
            "is never reused. To delete it, add `clear --outdated` to this command"
        )
    return "\n".join(lines)
