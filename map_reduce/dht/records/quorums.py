"""Computes a record's quorums, and its next configuration.

A *configuration* is a list of members. A record has two configurations while its members are being
changed. A quorum requires a majority of *each* configuration, not just of all replicas combined.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from map_reduce.messages.records import Config, Replica


def is_quorum(agreeing: Collection[Replica], configs: Iterable[Config]) -> bool:
    """Return whether the agreeing replicas form a majority of every configuration."""
    return all(
        2 * sum(replica in agreeing for replica in config) > len(config) for config in configs
    )


def may_become_quorum(refusing: Collection[Replica], configs: Iterable[Config]) -> bool:
    """Return whether the replicas that have not rejected a request could still form a quorum."""
    return all(
        2 * sum(replica not in refusing for replica in config) > len(config) for config in configs
    )


def distinct_members(configs: Iterable[Config]) -> tuple[Replica, ...]:
    """Return the distinct replicas of the configurations, in order of first appearance."""
    configs = tuple(configs)
    if len(configs) == 1:
        # A single configuration never contains duplicates.
        return configs[0]
    return tuple(dict.fromkeys(replica for config in configs for replica in config))


def next_config(
    current: Config, gone: Collection[Replica], candidates: Sequence[Replica], size: int
) -> Config:
    """Return a record's next configuration, or ``current`` itself if no change is needed.

    Members that are not gone stay, in their existing order. The list is filled up to ``size`` with
    candidates, such as the live replicas that follow the record's ring position. If there are too
    few candidates, gone members stay too, because a smaller group loses its majority more easily.
    """
    staying = [replica for replica in current if replica not in gone]
    fresh = [c for c in dict.fromkeys(candidates) if c not in current and c not in gone]
    chosen = (staying + fresh)[:size]
    kept = [replica for replica in current if replica in gone]
    chosen += kept[: max(0, min(size, len(current)) - len(chosen))]
    return current if set(chosen) == set(current) else tuple(chosen)
