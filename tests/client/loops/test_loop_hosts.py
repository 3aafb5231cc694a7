"""Which nodes receive a loop's status updates."""

from unittest.mock import Mock

from map_reduce.client.loops import driver
from map_reduce.messages.identifiers import Address, Member


def test_final_loop_state_is_sent_to_node_even_after_it_restarts(monkeypatch):
    monkeypatch.setattr(driver, "describe_loop", Mock())
    monkeypatch.setattr(driver, "without_secrets", Mock())
    monkeypatch.setattr(driver, "replace", lambda state, job: state)
    monkeypatch.setattr(driver, "threading", Mock())
    loop = driver.LoopDriver(Mock(), Mock(), Mock(), {})
    first, second = (Member(Address("127.0.0.1", port), 1) for port in (1, 2))
    restarted = Member(first.address, 2)
    links = {member: Mock(member=member, is_silent=False) for member in (first, second, restarted)}

    for members, phase in [
        ([first, second], "map"),
        ([second], "map"),
        ([second, restarted], "done"),
    ]:
        loop._members, loop._links = members, {member: links[member] for member in members}
        loop._send_status(phase, None)

    assert [link.show.call_count for link in links.values()] == [1, 2, 1]
