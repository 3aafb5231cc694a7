"""The queue of a job's events, compared with a simple model."""

import random

import pytest

from map_reduce.scheduling.master.mailbox import Mailbox, MailboxFull


def test_events_are_taken_in_order_after_one_tick_by_one_thread_at_a_time():
    for seed in range(10):
        rng = random.Random(seed)
        mailbox, queued, ticks, has_thread = Mailbox("tick", 3), [], [], True
        for event in range(100):
            action = rng.choice(["put", "put", "force", "tick", "take", "take", "take", "take"])
            if action == "take":
                pending = ticks or queued
                has_thread = has_thread and bool(pending)
                assert mailbox.take() == (pending.pop(0) if pending else None)
            elif action == "tick":
                assert mailbox.put_tick() is not has_thread
                ticks, has_thread = ["tick"], True
            elif action == "put" and len(queued) >= 3:
                with pytest.raises(MailboxFull):
                    mailbox.put(event)
            else:
                assert mailbox.put(event, force=action == "force") is not has_thread
                queued.append(event)
                has_thread = True
            assert len(mailbox) == len(queued)


def test_closed_mailbox_delivers_nothing_and_requests_no_thread():
    mailbox = Mailbox("tick", 3)
    mailbox.put("early")
    mailbox.close()
    assert (len(mailbox), mailbox.take()) == (0, None)
    assert (mailbox.put("late"), mailbox.put_tick(), mailbox.take()) == (False, False, None)
