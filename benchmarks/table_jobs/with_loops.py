"""The questions as plain loops in one process.

The loops are tuned: they split lines with ``str.split``, convert only the cells that they need, and
call no Python function per line of a group question. Each returns the state of every group.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from table_jobs import functions
from table_jobs.questions import FILES, GROUPINGS, JOINS

Groups = dict[Any, Any]


def g1(lines: Iterable[str]) -> Groups:
    totals: Groups = defaultdict(int)
    for line in lines:
        cells = line.split(",")
        totals[cells[0]] += int(cells[6])
    return totals


def g2(lines: Iterable[str]) -> Groups:
    totals: Groups = defaultdict(int)
    for line in lines:
        cells = line.split(",")
        totals[cells[0], cells[1]] += int(cells[6])
    return totals


def g3(lines: Iterable[str]) -> Groups:
    groups: Groups = defaultdict(lambda: [0, 0.0, 0])
    for line in lines:
        cells = line.split(",")
        sums = groups[cells[2]]
        sums[0] += int(cells[6])
        sums[1] += float(cells[8])
        sums[2] += 1
    return groups


def g4(lines: Iterable[str]) -> Groups:
    groups: Groups = defaultdict(lambda: [0, 0, 0.0, 0])
    for line in lines:
        cells = line.split(",")
        sums = groups[cells[3]]
        sums[0] += int(cells[6])
        sums[1] += int(cells[7])
        sums[2] += float(cells[8])
        sums[3] += 1
    return groups


def g5(lines: Iterable[str]) -> Groups:
    groups: Groups = defaultdict(lambda: [0, 0, 0.0])
    for line in lines:
        cells = line.split(",")
        sums = groups[cells[5]]
        sums[0] += int(cells[6])
        sums[1] += int(cells[7])
        sums[2] += float(cells[8])
    return groups


def g6(lines: Iterable[str]) -> Groups:
    groups: Groups = defaultdict(list)
    for line in lines:
        cells = line.split(",")
        groups[cells[3], cells[4]].append(float(cells[8]))
    return groups


def g7(lines: Iterable[str]) -> Groups:
    groups: Groups = {}
    for line in lines:
        cells = line.split(",")
        v1, v2 = int(cells[6]), int(cells[7])
        if (extremes := groups.get(cells[2])) is None:
            groups[cells[2]] = [v1, v2]
            continue
        if v1 > extremes[0]:
            extremes[0] = v1
        if v2 < extremes[1]:
            extremes[1] = v2
    return groups


def g8(lines: Iterable[str]) -> Groups:
    groups: Groups = defaultdict(list)
    for line in lines:
        cells = line.split(",")
        groups[cells[5]].append(float(cells[8]))
    return groups


def g9(lines: Iterable[str]) -> Groups:
    groups: Groups = defaultdict(lambda: [0] * 6)
    for line in lines:
        cells = line.split(",")
        x, y = int(cells[6]), int(cells[7])
        sums = groups[cells[1], cells[3]]
        sums[0] += 1
        sums[1] += x
        sums[2] += y
        sums[3] += x * x
        sums[4] += y * y
        sums[5] += x * y
    return groups


def g10(lines: Iterable[str]) -> Groups:
    groups: Groups = {}
    for line in lines:
        cells = line.split(",")
        key = tuple(cells[:6])
        total, count = groups.get(key, (0.0, 0))
        groups[key] = total + float(cells[8]), count + 1
    return groups


def stations(lines: Iterable[str]) -> Groups:
    groups: Groups = {}
    for line in lines:
        station, cell = line.split(";")
        temperature = float(cell)
        if (state := groups.get(station)) is None:
            groups[station] = [temperature, temperature, temperature, 1]
            continue
        if temperature < state[0]:
            state[0] = temperature
        elif temperature > state[1]:
            state[1] = temperature
        state[2] += temperature
        state[3] += 1
    return groups


LOOPS = dict(
    zip(GROUPINGS, (g1, g2, g3, g4, g5, g6, g7, g8, g9, g10, stations, stations), strict=True)
)


def run(name: str, data: Path, output: Path) -> None:
    table = "left" if name in JOINS else GROUPINGS[name].table
    with open(data / FILES[table], encoding="utf-8") as file:
        if name in JOINS:
            rows = functions.join_lines(name, data, file)
        else:
            groups = LOOPS[name](functions.without_header(file))
            rows = functions.finish_groups(name, groups.items())
        functions.save_rows(name, output, rows)
