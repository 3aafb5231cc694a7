"""Files that are saved again after an upgrade keep the bytes that their cached readers know."""

from contextlib import nullcontext

import pytest
from releases import Versions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SCRIPT = """
import hashlib, json, shutil, sys
from pathlib import Path
from map_reduce import JsonLines, Options, ServerInterface

LOG = Path("calls.log").absolute()
LOG.write_text("")
Path("in.jsonl").write_text("".join(f'{{"n": {n}}}\\n' for n in range(20_000)))

def widen(row):
    return row | {"text": hashlib.sha512(b"%d" % row["n"]).hexdigest()}

def pay(row):
    if row["n"] % 1000 == 0:
        with open(LOG, "a") as log:
            log.write("x")
    return row["n"]

with ServerInterface(sys.argv[1], quiet=True) as server:
    shutil.rmtree("out", ignore_errors=True)
    paths = server.read(JsonLines("in.jsonl")).map(widen).save("out", "jsonl.gz")
    saved = server.read(JsonLines("out"), options=Options(cache=True))
    assert saved.map(pay).collect() == [*range(20_000)]
print(len(LOG.read_text()), hashlib.sha256(paths[0].read_bytes()).hexdigest())
"""


@pytest.mark.parametrize("on_ring", [False, pytest.param(True, marks=pytest.mark.posix)])
def test_save_keeps_its_bytes_until_the_old_cache_is_cleared(on_ring, tmp_path):
    versions = Versions(tmp_path)

    def start(version):
        return versions.node(version) if on_ring else nullcontext("embedded")

    with start("0.9.0") as address:
        calls, old_digest = versions.script("0.9.0", SCRIPT, address).split()
    assert calls == "20"
    with start(None) as address:
        assert versions.script(None, SCRIPT, address).split() == ["0", old_digest]
        target = ["--address", address] if on_ring else []
        versions.run(None, "-m", "map_reduce", "cache", "clear", *target)
        calls, new_digest = versions.script(None, SCRIPT, address).split()
        assert calls == "20"
        assert new_digest != old_digest
        assert versions.script(None, SCRIPT, address).split() == ["0", new_digest]
