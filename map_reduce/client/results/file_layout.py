"""Arranges a run's output files according to ``mode``, ``partition_by`` and ``single_file``.

The files have temporary names until all of them are complete. They are then merged, or adapted to
the existing files, and get part numbers that are not in use. So the destination never overwrites a
file: it publishes the new files, and then deletes the replaced ones (``publishing.py``).
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, cast

from map_reduce.client.results import file_merging, small_files
from map_reduce.client.results.file_cutting import cut_files
from map_reduce.client.results.publishing import PART, Destination, SaveLocation
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.client.results.small_files import MergeRule, TaskFile, group_by_source
from map_reduce.client.results.staged_files import Outlines, StagedFileHandle
from map_reduce.errors import OutputError
from map_reduce.messages import OutputPart
from map_reduce.readers.storage.local import is_address
from map_reduce.system.files import delete_file
from map_reduce.writers.chunking import has_fixed_chunks
from map_reduce.writers.file_limits import FileLimits
from map_reduce.writers.formats import file_extension, is_merge_byte_identical, look_up_format

PARTS_MAX = 100_000
"""Maximum number of files per folder. Readers sort by name, so six digits would break the order."""

PendingFiles = list[tuple[str, Path]]
"""The partition folder ("" or, say, ``year=2026/``) and temporary path of each new file."""


class FileLayoutDestination:
    """A :class:`Destination` that merges, adapts and numbers files before it publishes them."""

    def __init__(self, place: SaveLocation, format: str, options: SaveOptions) -> None:
        self._location = place
        self._format = format
        self._options = options
        self._files: PendingFiles = []
        self._paths: dict[str, Path] = {}
        self._outlines = Outlines()
        self._has_header = False
        # Maps each file to its task and row count. It stays empty if no task was divided.
        self._divided: dict[Path, tuple[tuple[int, int], int]] = {}
        self._rule = MergeRule()
        self._limits = options.limits

    @classmethod
    def for_divided_tasks(
        cls, destination: Destination, format: str, limits: FileLimits, rule: MergeRule
    ) -> FileLayoutDestination:
        """Return a destination that merges small files, without exceeding the given size limits."""
        if not isinstance(destination, FileLayoutDestination):
            destination = cls(cast("SaveLocation", destination), format, SaveOptions())
        destination._limits = limits
        destination._rule = rule
        return destination

    def record_part(self, name: str, part: OutputPart) -> None:
        """Record a file's task and row count. Call this either for all files or for none."""
        assert part.span is not None
        self._divided[self._paths[name]] = part.span.place, part.records

    def __str__(self) -> str:
        return str(self._location)

    def check(self) -> None:
        self._location.check()
        self._check_extensions()

    def __enter__(self) -> FileLayoutDestination:
        self.check()
        self._location.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._location.__exit__(*error)

    def new(self, name: str) -> Path:
        path = self._paths[name] = self._location.scratch()
        self._files.append((_folder_prefix(name), path))
        return path

    def complete(
        self, name: str, *, has_header: bool = False, staged: StagedFileHandle | None = None
    ) -> None:
        self._has_header = has_header
        if staged is not None and self._options.single_file:
            staged.fetch(self._paths[name])
        elif staged is not None:
            self._outlines[self._paths[name]] = staged

    def publish(self) -> list[Any]:
        if self._options.mode != "error" and not self._options.single_file:
            # The part numbers and columns depend on the existing files, which must not change
            # meanwhile.
            self._location.lock()
            self._check_extensions()
        try:
            files, replaced = self._plan_file_changes()
            for name, (_, path) in zip(self._name(files, replaced), files, strict=True):
                path.replace(self._location.new(name))
                self._location.complete(name, staged=self._outlines.get(path))
        except OSError as error:
            raise OutputError(
                f"cannot save results in {self}: {error.strerror or error}"
            ) from error
        return self._location.publish(replaced)

    def _plan_file_changes(self) -> tuple[PendingFiles, Sequence[str]]:
        """Return the files to publish, and the names of the existing files to delete."""
        if self._options.single_file:
            return [("", self._concatenate_all_files())], ()
        if self._divided:
            folders = {path: folder for folder, path in self._files}
            groups = group_by_source(self._describe_files())
            merged = zip(groups, file_merging.map_files(self._merge, groups), strict=True)
            self._files = [(folders[old[0].path], path) for old, new in merged for path in new]
        if self._options.mode == "append" and self._location.earlier:
            try:
                return self._append()
            except OutputError as error:
                raise self._append_error(str(error)) from error
            except (ValueError, EOFError) as error:
                # pyarrow and the decompressors raise these errors for a corrupt file.
                raise self._append_error(f"one of its files is damaged ({error})") from error
        return self._files, self._location.earlier

    def _describe_files(self) -> Iterator[TaskFile]:
        is_parquet = look_up_format(self._format).kind == "parquet"
        for number, (folder, path) in enumerate(self._files):
            task, rows = self._divided.get(path, ((number, 0), 0))
            split = 0 if self._rule.merges_all else task[0]
            # The values 1 and "1" share a partition folder, so each file records its value's type.
            types = file_merging.read_partition_types(path) if folder and is_parquet else ()
            source = split, folder, frozenset(types)
            staged = self._outlines.get(path)
            size_bytes = path.stat().st_size if staged is None else staged.file.size_bytes
            yield TaskFile(path, source, task, rows, size_bytes)

    def _merge(self, group: list[TaskFile]) -> list[Path]:
        """Return the files that replace a group of files with the same source."""
        paths = [file.path for file in group]
        is_exact = is_merge_byte_identical(self._format) and not is_address(str(self._location))
        is_shared = group[0].task[0] in self._rule.shared_splits
        if not (is_exact or is_shared or small_files.is_small(group)):
            return paths
        if not (has_fixed_chunks() and any(self._limits)):
            runs = small_files.pack_within_limits(group, self._limits)
            return [*chain.from_iterable(map(self._merge_files, runs))]
        is_undivided = group[0].task == group[-1].task
        return paths if is_undivided else self._cut_files(group)

    def _cut_files(self, group: list[TaskFile]) -> list[Path]:
        for file in group:
            self._outlines.fetch(file.path)
        paths = cut_files(
            group, self._format, self._limits, self._location.scratch, has_header=self._has_header
        )
        for file in group:
            delete_file(file.path)
        return paths

    def _concatenate_all_files(self) -> Path:
        merged = self._location.scratch()
        splits = [[file.path for file in one] for one in group_by_source(self._describe_files())]
        file_merging.merge_files(
            splits, merged, self._format, has_header=self._has_header, on_read=delete_file
        )
        return merged

    def _merge_files(self, paths: list[Path]) -> list[Path]:
        """Merge the files into one, but return the originals if that exceeds the size limit."""
        if len(paths) == 1:
            return paths
        for path in paths:
            self._outlines.fetch(path)
        merged = self._location.scratch()
        file_merging.merge_files([paths], merged, self._format, has_header=self._has_header)
        if merged.stat().st_size > (self._limits.size_bytes or math.inf):
            return paths
        for path in paths:
            delete_file(path)
        return [merged]

    def _append(self) -> tuple[PendingFiles, Sequence[str]]:
        place, format = self._location, self._format
        files = [file for file in self._files if self._has_rows(file[1])]
        if not files:
            return [], ()
        for name in place.earlier:
            if self._has_rows(model := place.fetch(name)):
                return self._adapt_to_existing(files, name, model)
        # The file has a single row, which could be either a header or data.
        if not file_merging.is_empty(model, format):
            try:
                return self._adapt_to_existing(files, name, model)
            except OutputError:
                rows = (place.fetch(name) for name in place.earlier)
                if not all(
                    file_merging.has_compatible_header(path, files[0][1], format) for path in rows
                ):
                    raise
        # The earlier runs had no results, so their files and columns can be replaced.
        return files, place.earlier

    def _has_rows(self, path: Path) -> bool:
        # A staged file's outline contains only the file's first row, which must not be skipped.
        has_header = self._has_header and path not in self._outlines
        return not file_merging.is_empty(path, self._format, has_header=has_header)

    def _adapt_to_existing(
        self, files: PendingFiles, name: str, model: Path
    ) -> tuple[PendingFiles, Sequence[str]]:
        """Adapt the new files to the columns of ``model``, a copy of the existing file ``name``."""
        format = self._format
        if (old := _partition_column_names(name)) != (new := _partition_column_names(files[0][0])):
            raise OutputError(f"its files have partition_by={old}, not {new}")
        if look_up_format(format).kind == "parquet":
            return self._append_parquet(files, model)
        if look_up_format(format).kind == "csv":
            paths = [path for _, path in files]
            file_merging.match_csv_columns(
                paths, model, format, self._outlines.fetch, has_header=self._has_header
            )
        return files, ()

    def _append_parquet(
        self, files: PendingFiles, model: Path
    ) -> tuple[PendingFiles, Sequence[str]]:
        """Give the new Parquet files the same schema as the existing files.

        Readers expect the same types in all files. So if the new values need a wider type, such as
        a decimal with more digits, the existing files are rewritten.
        """
        paths = [path for _, path in files]
        place = self._location

        def earlier() -> Iterator[Path]:
            return chain([model], map(place.fetch, place.earlier))

        if files[0][0]:
            file_merging.check_partition_types(paths, earlier())
        schema, is_wider = file_merging.common_schema(paths, model, earlier, self._outlines.fetch)
        replaced = self._location.earlier if is_wider else ()
        files = [*((_folder_prefix(name), self._location.fetch(name)) for name in replaced), *files]
        file_merging.cast_parquet_files([path for _, path in files], schema, self._outlines.fetch)
        return files, replaced

    def _name(self, files: PendingFiles, replaced: Sequence[str]) -> list[str]:
        """Return the final names of the files.

        In each folder, part numbers continue after the highest existing number. If the existing
        files are being replaced and enough lower numbers are free, they start at 0 instead.
        """
        taken: defaultdict[str, list[int]] = defaultdict(list)
        for match in filter(None, map(PART.fullmatch, self._location.list_reserved_names())):
            taken[match["folder"]].append(int(match["number"]))
        numbers = {}
        for folder, count in Counter(folder for folder, _ in files).items():
            fits_before = bool(replaced) and count <= min(taken[folder], default=count)
            first = 0 if fits_before else max(taken[folder], default=-1) + 1
            if first and not replaced and first + count > PARTS_MAX:
                raise self._append_error(f"a folder cannot keep over {PARTS_MAX:,} files in order")
            if any(self._options.limits) and first + count > PARTS_MAX:
                raise OutputError(
                    f"cannot save {count:,} files in {self}, because a folder keeps only "
                    f"{PARTS_MAX:,} in order. Raise rows_per_file or bytes_per_file"
                )
            numbers[folder] = iter(range(first, first + count))
        extension = file_extension(self._format)
        return [f"{folder}part-{next(numbers[folder]):05}.{extension}" for folder, _ in files]

    def _check_extensions(self) -> None:
        if self._options.mode == "append":
            for name in self._location.earlier:
                if not name.endswith(f".{file_extension(self._format)}"):
                    raise self._append_error(f"it has {name}, but the format is {self._format}")

    def _append_error(self, reason: str) -> OutputError:
        return OutputError(
            f"cannot append to {self}: {reason}. The folder is unchanged. Save the way the earlier "
            "run did, or choose another folder"
        )


def _folder_prefix(name: str) -> str:
    return name[: name.rfind("/") + 1]


def _partition_column_names(name: str) -> list[str]:
    return [folder.partition("=")[0] for folder in name.split("/")[:-1]]
