"""Formats the ring's messages and member states for human-readable traces."""

from __future__ import annotations

from map_reduce.dht.ring.member import RingState
from map_reduce.messages import FindSuccessor, Leaving, Neighbours, Notify, Pong, Route
from map_reduce.messages.identifiers import Member


def describe_message(message: object) -> str:
    """Return a one-line description of a ring message."""
    name = type(message).__name__
    match message:
        case Neighbours(_, predecessor, successors):
            return f"{name}: {_describe_neighbours(predecessor, successors)}"
        case Route(owns, members):
            return f"{name}: {'mine, then' if owns else 'ask'} {_hosts(members)}"
        case Notify(member) | Leaving(member) | Pong(member):
            return f"{name} {member.address.host}"
        case FindSuccessor():
            return name
        case _:
            return name


def describe_state(state: RingState) -> str:
    """Return a one-line description of a member's status and neighbours."""
    if not state.joined:
        return f"{state.me.address.host} is {state.standing.value}"
    cut_off = ", cut off" if state.cut_off else ""
    neighbours = _describe_neighbours(state.predecessor, state.successors)
    return f"{state.me.address.host}: {neighbours}{cut_off}"


def _describe_neighbours(predecessor: Member | None, successors: tuple[Member, ...]) -> str:
    before = predecessor.address.host if predecessor else "?"
    return f"{before} ← · → {_hosts(successors)}"


def _hosts(members: tuple[Member, ...]) -> str:
    return " ".join(member.address.host for member in members) or "nobody"
