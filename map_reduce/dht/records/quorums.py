"""Computes the quorums of a record, and its next configuration.

A *configuration* is a list of members. A record has two while its members change. A quorum is a
majority of *each* configuration, not of all replicas taken together.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from map_reduce.messages.records import Config, Replica


def is_quorum(agreeing: Collection[Replica], configs: Iterable[Config]) -> bool:
    """Whether the replicas are a majority of every configuration."""
    return all(
        2 * sum(replica in agreeing for replica in config) > len(config) for config in configs
    )


def may_become_quorum(refusing: Collection[Replica], configs: Iterable[Config]) -> bool:
    """Whether the replicas that have not refused can still be a quorum."""
    return all(
        2 * sum(replica not in refusing for replica in config) > len(config) for config in configs
    )


def distinct_members(configs: Iterable[Config]) -> tuple[Replica, ...]:
    """All replicas of the configurations, each once, in order of appearance."""
    configs = tuple(configs)
    if len(configs) == 1:
        return configs[0]  # which has no duplicates
    return tuple(dict.fromkeys(replica for config in configs for replica in config))


def next_config(
    current: Config, gone: Collection[Replica], candidates: Sequence[Replica], size: int
) -> Config:
    """The members that should replace ``current``; ``current`` itself if no change is needed.

    Members that are not gone stay, in their order. Candidates, such as the live replicas from the
    record's place on the ring on, fill up to ``size``. If there are too few, gone members stay too:
    a smaller record would lose its majority more easily.
    """
    staying = [replica for replica in current if replica not in gone]
    fresh = [c for c in candidates if c not in current and c not in gone]
    chosen = (staying + fresh)[:size]
    kept = [replica for replica in current if replica in gone]
    chosen += kept[: max(0, min(size, len(current)) - len(chosen))]
    return current if set(chosen) == set(current) else tuple(chosen)
