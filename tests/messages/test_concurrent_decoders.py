"""Many threads can concurrently decode a type for the first time."""

import subprocess
import sys

import pytest

from map_reduce.messages import BlockRef
from map_reduce.messages.base import json_decoder, msgpack_decoder

FIRST_MEETING = """
import sys, threading
from map_reduce.messages import GetCluster, Request
from map_reduce.dht.transport import wire

data = wire.encode_request(Request("", None, GetCluster()))
begin, told = threading.Barrier(8), []

def read():
    begin.wait()
    told.append(wire.decode_request(data).body)

sys.setswitchinterval(1e-6)
threads = [threading.Thread(target=read) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(told == [GetCluster()] * 8)
"""


@pytest.mark.long
def test_threads_can_decode_their_first_message_concurrently():
    done = subprocess.run(
        [sys.executable, "-c", FIRST_MEETING], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout.strip()) == (0, "True"), done.stderr


@pytest.mark.parametrize("decoder", [msgpack_decoder, json_decoder])
def test_decoder_is_cached_per_type(decoder):
    assert decoder(BlockRef) is decoder(BlockRef)
