"""Creates a copy of the package that has small thresholds, and records which code paths run.

The copy's source is edited, so the changes apply to scripts and workers alike. They also reach
constants that are imported by name, used as default arguments, or derived from other constants.

The copy communicates with the test through files beside it. Tasks spill while the file ``spill``
exists, and each code path that runs creates a file in the folder ``paths``.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import NamedTuple

from small_thresholds import SMALL_THRESHOLDS

PACKAGE = Path(__file__).parents[2] / "map_reduce"

# A process's memory barely grows with a small input. So this gauge counts checks and bytes instead,
# which also makes the spills repeatable.
SMALL_GAUGE = """
import os as _os

def _set_bound(self, bound_bytes, original=MemoryGauge._set_bound):
    original(self, bound_bytes)
    self._spills = _os.path.exists({switch!r})
    self._pressure = 0
    self._recoveries = 0

def _should_spill_after(self, pickled_bytes):
    self._pressure += pickled_bytes
    return self._spills and self._pressure > 6000

def _record_spill(self):
    self._pressure = 0

def _has_headroom(self):
    self._recoveries += 1
    if self._recoveries % 3 == 0:
        return False
    self._pressure = 0
    return True

for _name, _method in dict(
    _set_bound=_set_bound,
    should_spill_after=_should_spill_after,
    is_over=lambda self: self.should_spill_after(1500),
    record_spill=_record_spill,
    has_headroom=_has_headroom,
).items():
    assert hasattr(MemoryGauge, _name), _name
    setattr(MemoryGauge, _name, _method)
"""

PROBE = """
def _probe(*arguments, _original={function}, **keywords):
    self = arguments[0]
    if {condition}:
        open({record!r}, "w").close()
    return _original(*arguments, **keywords)

{function} = _probe
"""


class Probe(NamedTuple):
    """Detects a code path: a call of ``function`` that starts while ``condition`` is true."""

    module: str
    function: str
    condition: str = "True"


PROBES = {
    "flush of a full scanner": Probe(
        "execution/map/column_groups.py",
        "ColumnGrouper.take_pairs",
        "self._groups.held_bytes() >= self._bytes_max",
    ),
    "C and Python in one task": Probe(
        "execution/map/mapper.py",
        "Mapper._flush_grouped_rows",
        "self._grouper and type(self._cursor.batch.values) is not ScannedRows",
    ),
    "aggregates condensed in C": Probe("reducers/columns.py", "condense_aggregates"),
    "pairs scanned after a step": Probe(
        "execution/map/column_groups.py",
        "ColumnGrouper.take_pairs",
        "getattr(self, 'scanned_pairs', 0)",
    ),
    "plain parts merged in bulk": Probe("reducers/plain_parts.py", "merge"),
    "spill in a map task": Probe("execution/shuffle/spill.py", "Spiller.spill"),
    "spill in a reduce task": Probe("execution/reduce/overflow.py", "PartitionOverflow.run"),
    "values on disk": Probe("execution/shuffle/disk_list.py", "DiskValuesBuilder._write"),
    "merge of sorted runs": Probe(
        "execution/reduce/external_sort.py", "merge_runs", "len(arguments[0]) > 1"
    ),
    "split into map tasks": Probe(
        "scheduling/jobs/task_divider.py",
        "TaskDivider.patience_s",
        "isinstance(arguments[1], MapTask) and arguments[1].index",
    ),
    "split into reduce tasks": Probe(
        "scheduling/jobs/task_divider.py",
        "TaskDivider.patience_s",
        "not isinstance(arguments[1], MapTask) and arguments[1].index",
    ),
    "broadcast join": Probe("execution/joins/join_tasks.py", "BroadcastJoin.__init__"),
    "shuffled join": Probe("execution/joins/join_tasks.py", "ShuffledJoin.__init__"),
    "reuse of cached output": Probe("execution/cache/attempt.py", "CachedAttempt._restore"),
}


class SmallPackage:
    """An edited copy of the package ``source``. ``folder`` is its entry for ``PYTHONPATH``."""

    def __init__(self, folder: Path, source: Path = PACKAGE) -> None:
        self.folder = folder
        self._package = Path(shutil.copytree(source, folder / "map_reduce"))
        self._spill_switch = folder / "spill"
        self._paths = folder / "paths"
        self._paths.mkdir()
        for module, constants in SMALL_THRESHOLDS.items():
            set_constants(self._package / module, constants)
        gauge = SMALL_GAUGE.format(switch=str(self._spill_switch))
        self._append("execution/shuffle/memory.py", gauge)
        for name, probe in PROBES.items():
            code = PROBE.format(record=str(self._paths / name), **probe._asdict())
            self._append(probe.module, code)

    def set_spilling(self, spills: bool) -> None:
        """Choose whether the tasks that start from now on run out of memory."""
        if spills:
            self._spill_switch.touch()
        else:
            self._spill_switch.unlink(missing_ok=True)

    def take_paths(self) -> list[str]:
        """Return the names of the probes that have fired since the previous call."""
        records = list(self._paths.iterdir())
        for record in records:
            record.unlink()
        return [record.name for record in records]

    def _append(self, module: str, code: str) -> None:
        path = self._package / module
        path.write_text(path.read_text(encoding="utf-8") + code, encoding="utf-8")


def set_constants(module: Path, constants: dict[str, float]) -> None:
    """Replace the definitions of constants in a module's source.

    Raises:
        LookupError: the module does not define one of the constants in exactly one line.
    """
    source = module.read_text(encoding="utf-8")
    for name, value in constants.items():
        source, count = re.subn(rf"(?m)^{name} = .*$", f"{name} = {value}", source)
        if count != 1:
            raise LookupError(f"{module} does not define {name}; update small_thresholds.py")
    module.write_text(source, encoding="utf-8")
