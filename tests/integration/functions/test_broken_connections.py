"""A broken connection in a worker does not cause records to be treated as bad."""

import pytest

from map_reduce import Options, ServerInterface, per_worker

pytestmark = pytest.mark.long


@pytest.mark.parametrize("is_loop", [False, True])
def test_records_after_broken_connection_are_retried_in_new_process(is_loop, tmp_path):
    marker = tmp_path / "has broken"

    @per_worker
    def connection():
        return {"is_open": True}

    def send(number):
        if number == 37 and not marker.exists():
            marker.touch()
            connection()["is_open"] = False
        if not connection()["is_open"]:
            raise BrokenPipeError
        return number

    options = Options(on_bad_record="skip")
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        if is_loop:
            results = [*server.map(send, range(40), options=options)]
        else:
            results = server.read(range(40), options=options).map(send).collect()
    assert results == [*range(40)]
