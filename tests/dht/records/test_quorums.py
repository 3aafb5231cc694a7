"""Majorities of each configuration, and the choice of the next configuration."""

from hypothesis import given
from hypothesis import strategies as st
from register_cluster import replica

from map_reduce.dht.records.quorums import (
    distinct_members,
    is_quorum,
    may_become_quorum,
    next_config,
)

R = [replica(number) for number in range(1, 9)]
replicas = st.lists(st.sampled_from(R), unique=True)
configs = st.lists(st.sampled_from(R), unique=True, min_size=1).map(tuple)


def test_half_of_members_is_not_a_quorum():
    assert not is_quorum(R[:2], [tuple(R[:4])])
    assert is_quorum(R[:3], [tuple(R[:4])])


def test_joint_quorum_needs_majority_of_each_config():
    old, new = tuple(R[:3]), tuple(R[3:6])
    assert not is_quorum([*R[:3], R[3]], [old, new])
    assert is_quorum([*R[:2], *R[3:5]], [old, new])


@given(configs, replicas, replicas)
def test_any_two_quorums_intersect(config, some, others):
    if is_quorum(some, [config]) and is_quorum(others, [config]):
        assert set(some) & set(others) & set(config)


@given(st.lists(configs, max_size=2), replicas, st.data())
def test_quorum_is_possible_only_if_remaining_members_form_quorum(all_configs, refusing, data):
    rest = [one for one in distinct_members(all_configs) if one not in refusing]
    assert may_become_quorum(refusing, all_configs) == is_quorum(rest, all_configs)


@given(configs, replicas, replicas, st.integers(1, 6))
def test_next_config_is_valid_and_keeps_surviving_members(current, gone, candidates, size):
    following = next_config(current, gone, candidates, size)
    assert following
    assert len(set(following)) == len(following)
    assert set(following) <= set(current) | set(candidates)
    assert len(following) >= min(size, len(current))
    if following != current:
        assert set(following) != set(current)
        staying = [one for one in current if one not in gone]
        assert list(following[: len(staying)]) == staying[:size]


def test_dead_member_is_replaced_by_next_node_on_ring():
    assert next_config(tuple(R[:5]), {R[1]}, R, 5) == (R[0], R[2], R[3], R[4], R[5])


def test_config_does_not_shrink_when_members_die():
    assert next_config(tuple(R[:3]), {R[1]}, [R[0], R[2]], 3) == tuple(R[:3])


def test_config_grows_with_ring():
    assert next_config((R[0],), (), R[:3], 5) == tuple(R[:3])
