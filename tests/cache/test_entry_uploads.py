"""A partial output is uploaded only after the journals that contain its call results."""

from pathlib import Path
from types import SimpleNamespace

from map_reduce.scheduling.effects import as_steps
from map_reduce.scheduling.runner.entry_uploads import EntryUploads


def test_partial_output_upload_waits_only_for_earlier_journals():
    started = []
    stored = []
    driver = SimpleNamespace(start=lambda group, steps: started.append(steps))
    uploads = EntryUploads(driver, lambda name, path: stored.append(name))
    uploads.add("earlier", Path("earlier"))
    uploads.start(as_steps(lambda: stored.append("piece")))
    uploads.add("later", Path("later"))
    [earlier, _] = started
    list(earlier)
    [_, _, piece] = started
    list(piece)
    assert stored == ["earlier", "piece"]
