"""Keeps the former names of moved modules, functions and classes working.

A pickle refers to a function or class by its module and name. Data folders, job histories and the
files for ``map-reduce replay`` keep pickles across upgrades, and users' programs keep their
imports. So every name that an earlier release could store or import has to stay loadable.

- :data:`MOVED_MODULES` lists the modules and packages that have moved as a whole. Cache keys keep
  using the original name (:func:`original_name_of`), so cached results are still found.
- :data:`FORMER_NAMES` lists single functions and classes that were moved or renamed.

A former name is served by the ``__getattr__`` of its former module. A module that still exists
installs that function with :func:`serve_former_names`. For a module that no longer exists, an
import hook creates an empty one. The former path of a moved module imports that module itself.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

_PREFIX = "map_reduce."


def _entries_for(module: str, *names: str, **renamed: str) -> dict[str, tuple[str, str]]:
    """Return ``FORMER_NAMES`` entries that point to ``module``.

    ``names`` are unchanged, and ``renamed`` maps former names to current names.
    """
    return {old: (module, new) for old, new in ({name: name for name in names} | renamed).items()}


FORMER_NAMES: dict[str, dict[str, tuple[str, str]]] = {
    # Built-in reducers, and their partial results.
    "reducers.base": _entries_for("reducers.ready_made", "named", "Reducer", "Part", "Left"),
    "reducers.adding": _entries_for("reducers.ready_made", "_Total", "_TotalPart"),
    "reducers.keeping": _entries_for("reducers.ready_made", "_DistinctPart", "_Nan"),
    "reducers.ranking": _entries_for("reducers.ready_made", "_Top", "_TopPart", "top", "bottom"),
    "ordering": _entries_for("util.ordering", "IncomparableError", "Ranked"),
    # Inputs.
    "inputs": {},
    "inputs.frames": _entries_for("readers.frames", "rows_of"),
    "client.inputs": _entries_for("client.inputs.dataset", "no_map", "no_reduce"),
    # Exceptions of user code.
    "workers.telling": _entries_for("pickling.exceptions", "restore", "restore_own"),
    # The user's functions, classes and objects.
    "pickling.arrival": {
        **_entries_for("pickling.arrival", Cargo="CodeBundle"),
        **_entries_for("pickling.module_loader", "ModuleSource"),
    },
    "pickling.results": _entries_for(
        "pickling.broadcast", "BroadcastDict", arrived="load_broadcast"
    ),
    "pickling.objects": {
        **_entries_for("pickling.objects", make="make_object", fill="fill_object"),
        **_entries_for("pickling.classes", "make_class", "make_by_package", "make_enum"),
        **_entries_for(
            "pickling.ctypes_objects", "make_library", "fill_library", tell_types="set_signature"
        ),
    },
    "pickling.rebuild": _entries_for(
        "pickling.rebuild",
        adjust="set_plain_attributes",
        alias_with_parameters="make_generic_alias",
        context_variable="make_context_variable",
        declared="find_declared_class",
        dispatching="make_dispatcher",
        generator="make_numpy_generator",
        global_of="get_global",
        known="find_or_define",
        made_module="make_module",
        namespace_of="import_namespace",
        new_type="make_new_type",
        original="find_original",
        parameter="make_type_parameter",
        seeded="make_seeded_generator",
        set_again="call_setter",
        single="load_singleton",
        weak_reference="make_weak_reference",
        with_codecs="register_codecs",
        with_entries="add_entries",
        with_handlers="set_signal_handlers",
        with_modules="add_module_aliases",
        with_others="register_implementations",
        with_subclasses="register_subclasses",
    ),
    # Packages whose modules have all moved.
    "execution.pipeline.plan": _entries_for(
        "execution.pipeline.plan", ProbeRows="ProbeBroadcast", JoinRows="JoinGroups"
    ),
    "pipeline": {},
    "pipeline.tasks": {},
    # The functions of mrjob programs.
    "mrjob.runner": _entries_for("mrjob.streaming", "StreamingJob"),
    "mrjob.tasks": {
        **_entries_for("mrjob.program", "Program"),
        **_entries_for("mrjob.setup_commands", "SetupCommands"),
        **_entries_for("mrjob.uploads", SentFile="UploadedFile", SentFiles="UploadedFiles"),
        **_entries_for(
            "mrjob.tasks",
            FileRun="FileLineMapper",
            MapRun="StepMapper",
            ReduceRun="StepReducer",
            WholeFileRun="WholeFileMapper",
            first_of="pair_key",
            unbundled="concatenate_bundles",
        ),
    },
}
"""Maps each former module and name to the current ones, all relative to ``map_reduce``."""


MOVED_MODULES = {
    # Moved in 0.9.0.
    "execution.batch_reader": "execution.inputs.batch_reader",
    "execution.cache.reader": "execution.inputs.resuming_reader",
    "execution.error_causes": "execution.diagnostics.error_causes",
    "execution.error_text": "execution.diagnostics.error_text",
    "execution.failed_calls": "execution.diagnostics.failed_calls",
    "execution.functions": "execution.user_code.functions",
    "execution.lifecycle": "execution.user_code.lifecycle",
    "execution.loops.early_results": "execution.tracking.early_results",
    "execution.map.counting": "execution.user_code.counting",
    "execution.map.cursor": "execution.inputs.cursor",
    "execution.map.map_errors": "execution.user_code.map_errors",
    "execution.output_compression": "execution.outputs.output_compression",
    "execution.pipeline.current_step": "execution.operations.current_step",
    "execution.pipeline.fusion": "execution.operations.fusion",
    "execution.pipeline.lazy_rows": "execution.operations.lazy_rows",
    "execution.pipeline.returned_frames": "execution.operations.returned_frames",
    "execution.progress": "execution.tracking.progress",
    "execution.random_warnings": "execution.diagnostics.random_warnings",
    "execution.reduce.csv_files": "execution.outputs.csv_files",
    "execution.reduce.file_writers": "execution.outputs.file_writers",
    "execution.reduce.formatting": "execution.outputs.formatting",
    "execution.reduce.output_writer": "execution.outputs.result_writer",
    "execution.reduce.partition_window": "execution.tracking.partition_window",
    "execution.reduce.secondary_sort": "execution.user_code.secondary_sort",
    "execution.script_imports": "execution.user_code.script_imports",
    "execution.skipping.batch_search": "execution.calls.batch_search",
    "execution.skipping.probe": "execution.map.probe",
    "execution.skipping.record_steps": "execution.operations.record_steps",
    "execution.task_view": "execution.user_code.task_view",
    "execution.text_batches": "execution.inputs.text_batches",
    "execution.work_stealing": "execution.tracking.work_stealing",
    # Moved in 0.8.0.
    "blocks": "dht.blocks",
    "blocks.building": "dht.blocks.assembly",
    "blocks.ended_jobs": "dht.blocks.deletion_log",
    "blocks.kept": "dht.blocks.upload_cache",
    "blocks.pieces": "dht.blocks.received_ranges",
    "blocks.spreading": "dht.blocks.upload_plan",
    "cache.answers": "cache.call_results",
    "cache.answers.old_journals": "cache.call_results.legacy_journals",
    "cache.folder_space": "cache.folder_eviction",
    "client.acceptance": "client.jobs.acceptance",
    "client.attached_dataset": "client.jobs.attached_dataset",
    "client.awaiting": "client.jobs.async_wait",
    "client.cache.calls": "client.cache.call_keys",
    "client.cache.code": "client.cache.plan_fingerprints",
    "client.cache.forms": "client.cache.key_forms",
    "client.cache.namesakes": "client.cache.renamed_functions",
    "client.cache.old_batches": "client.pipeline.planning.legacy_batches",
    "client.cache.old_refusals": "client.cache.legacy_rejections",
    "client.cache.reuse": "client.pipeline.cache_plan",
    "client.failures": "client.reporting.failures",
    "client.formatting": "client.reporting.formatting",
    "client.function_check": "client.checks.function_check",
    "client.handle": "client.jobs.handle",
    "client.health_notice": "client.cluster.health_notice",
    "client.inputs.files.cutting": "client.inputs.files.text_splits",
    "client.inputs.files.grouping": "client.inputs.files.small_files",
    "client.inputs.files.growing": "client.inputs.files.growing_files",
    "client.inputs.files.node_counts": "client.inputs.files.remote_line_counts",
    "client.inputs.files.sending": "client.inputs.files.upload_policy",
    "client.inputs.finding": "client.inputs.discovery",
    "client.inputs.finding.addresses": "client.inputs.discovery.urls",
    "client.inputs.finding.pattern_choice": "client.inputs.discovery.match_filter",
    "client.inputs.recognition": "client.inputs.inference",
    "client.inputs.recognition.part_notices": "client.inputs.inference.selection_notices",
    "client.inputs.stable.file_memo": "client.inputs.stable.metadata_cache",
    "client.inputs.stable.file_parts": "client.inputs.stable.file_splits",
    "client.inputs.stable.file_scans": "client.inputs.stable.content_chunking",
    "client.inputs.stable.item_parts": "client.inputs.stable.item_splits",
    "client.interrupts": "client.jobs.interrupts",
    "client.items": "client.loops",
    "client.items.code": "client.loops.functions",
    "client.items.deaths": "client.executors.worker_death",
    "client.items.dispatch": "client.executors.dispatch",
    "client.items.equal_items": "client.loops.dedupe",
    "client.items.executor": "client.executors.executor",
    "client.items.feeding": "client.loops.feeder",
    "client.items.inline_dispatch": "client.executors.inline_dispatch",
    "client.items.interrupts": "client.executors.interrupts",
    "client.items.joblib_backend": "client.executors.joblib_backend",
    "client.items.links": "client.loops.node_links",
    "client.items.mapping": "client.loops.server_map",
    "client.items.needs": "client.loops.dependencies",
    "client.items.pacing": "client.loops.batch_sizing",
    "client.items.packing": "client.executors.call_pickling",
    "client.items.pool": "client.executors.pool",
    "client.items.pool_arguments": "client.executors.pool_arguments",
    "client.items.pool_packing": "client.executors.pool_pickling",
    "client.items.pool_tasks": "client.executors.pool_tasks",
    "client.items.queued_calls": "client.executors.queued_calls",
    "client.items.ring_watch": "client.loops.membership",
    "client.items.skips": "client.loops.skip_limit",
    "client.items.state": "client.loops.job_status",
    "client.iteration": "client.reporting.iteration_errors",
    "client.job_control": "client.jobs.job_control",
    "client.job_warnings": "client.reporting.job_warnings",
    "client.launch": "client.jobs.launch",
    "client.monitor": "client.jobs.monitor",
    "client.needed_imports": "client.checks.required_imports",
    "client.needed_modules": "client.checks.required_modules",
    "client.notebook": "client.reporting.notebook",
    "client.package_check": "client.checks.package_check",
    "client.pipeline.borders": "client.pipeline.planning.skip_boundaries",
    "client.pipeline.collection": "client.pipeline.pipeline",
    "client.pipeline.compiling": "client.pipeline.planning.compiler",
    "client.pipeline.costly_steps": "client.pipeline.planning.costly_steps",
    "client.pipeline.dedupe": "client.pipeline.planning.dedupe",
    "client.pipeline.earlier_runs": "client.pipeline.upstream_runs",
    "client.pipeline.feed_pruning": "client.pipeline.planning.feed_pruning",
    "client.pipeline.flows": "client.pipeline.planning.flows",
    "client.pipeline.foreign_names": "client.pipeline.method_hints",
    "client.pipeline.foreign_operators": "client.pipeline.operator_hints",
    "client.pipeline.frames": "client.pipeline.planning.frames",
    "client.pipeline.join_planner": "client.pipeline.planning.join_planner",
    "client.pipeline.known_columns": "client.pipeline.planning.known_columns",
    "client.pipeline.later_steps": "client.pipeline.planning.reduce_fusion",
    "client.pipeline.mixed_columns": "client.pipeline.planning.mixed_columns",
    "client.pipeline.placing": "client.pipeline.planning.seed_paths",
    "client.pipeline.planner": "client.pipeline.planning.planner",
    "client.pipeline.pruning": "client.pipeline.planning.pruning",
    "client.pipeline.recognition": "client.pipeline.detected_formats",
    "client.pipeline.safe_steps": "client.pipeline.planning.safe_steps",
    "client.pipeline.seed_needs": "client.pipeline.planning.seed_analysis",
    "client.pipeline.showing": "client.pipeline.show",
    "client.pipeline.side_sizes": "client.pipeline.planning.side_sizes",
    "client.pipeline.small_start": "client.pipeline.planning.small_start",
    "client.progress_bar": "client.reporting.progress_bar",
    "client.results.arranging": "client.results.file_layout",
    "client.results.combining": "client.results.file_merging",
    "client.results.divided_files": "client.results.small_files",
    "client.results.marks": "client.results.save_markers",
    "client.results.reader": "client.jobs.result_reader",
    "client.seeding": "client.inputs.seeding",
    "client.stage_table": "client.reporting.stage_table",
    "client.step_table": "client.reporting.step_table",
    "client.submission": "client.jobs.submission",
    "client.summary": "client.reporting.summary",
    "client.task_output": "client.reporting.task_output",
    "client.task_terms": "client.jobs.task_settings",
    "client.termination": "client.jobs.sigterm",
    "client.titles": "client.reporting.titles",
    "client.tracebacks": "client.reporting.tracebacks",
    "client.worker_logs": "client.reporting.worker_logs",
    "engines.kept": "engines.stored_objects",
    "engines.opening": "engines.connect",
    "engines.site_retries": "engines.worker_retries",
    "execution.bad_record_file": "execution.skipping.record_file",
    "execution.bad_records": "execution.skipping.policy",
    "execution.calls.answer_channel": "execution.calls.lookup_channel",
    "execution.calls.batch_search": "execution.calls.batch_search",
    "execution.calls.earlier_calls": "execution.calls.previous_outcomes",
    "execution.calls.in_script": "execution.calls.inline",
    "execution.calls.other_forms": "execution.calls.alternate_keys",
    "execution.calls.pacing": "execution.calls.rate_limiter",
    "execution.calls.pieces": "execution.calls.partial_outputs",
    "execution.calls.stored_answers": "execution.calls.cached_results",
    "execution.calls.used_answers": "execution.calls.shared_results",
    "execution.doubts": "execution.skipping.unconfirmed_failures",
    "execution.draws": "execution.diagnostics.random_warnings",
    "execution.faults": "execution.diagnostics.error_causes",
    "execution.loops.answers": "execution.loops.call_results",
    "execution.loops.lane": "execution.loops.call_stream",
    "execution.map.explain": "execution.user_code.map_errors",
    "execution.map.figure_groups": "execution.map.aggregate_groups",
    "execution.map.good_records": "execution.skipping.good_records",
    "execution.map.holding": "execution.skipping.buffer_limit",
    "execution.map.probe": "execution.map.probe",
    "execution.map.rereading": "execution.skipping.rereading",
    "execution.map.skipping": "execution.skipping.single_pass",
    "execution.map.unfinished": "execution.map.mutable_values",
    "execution.map.wrappers": "execution.skipping.map_wrappers",
    "execution.pipeline.batch_borders": "execution.pipeline.batch_boundaries",
    "execution.pipeline.item_checks": "execution.skipping.item_checks",
    "execution.pipeline.step_marks": "execution.operations.current_step",
    "execution.pipeline.task_borders": "execution.pipeline.task_boundaries",
    "execution.pipeline.waiting_rows": "execution.pipeline.row_spool",
    "execution.record_steps": "execution.operations.record_steps",
    "execution.reduce.wrappers": "execution.skipping.reduce_wrappers",
    "fingerprints.declared": "fingerprints.declared_files",
    "fingerprints.passed_on": "fingerprints.legacy_items",
    "jobs": "scheduling",
    "jobs.executor": "scheduling.runner",
    "jobs.executor.executor": "scheduling.runner.runner",
    "jobs.executor.kept_outcomes": "scheduling.runner.retained_outcomes",
    "jobs.executor.kept_pieces": "scheduling.runner.retained_outputs",
    "jobs.executor.links": "scheduling.runner.peer_limits",
    "jobs.executor.printed_lines": "scheduling.runner.task_output",
    "jobs.executor.restored": "scheduling.runner.restart_state",
    "jobs.executor.stage_answers": "scheduling.runner.stage_call_cache",
    "jobs.history.secrecy": "scheduling.jobs.redaction",
    "jobs.master.changes": "scheduling.master.change_notifier",
    "jobs.master.directory": "scheduling.master.node_directory",
    "jobs.master.stage_ends": "scheduling.master.stage_completion",
    "jobs.scheduling": "scheduling.jobs",
    "jobs.scheduling.breaker": "scheduling.jobs.circuit_breaker",
    "jobs.scheduling.call_pace": "scheduling.jobs.call_rate",
    "jobs.scheduling.call_shares": "scheduling.jobs.call_quotas",
    "jobs.scheduling.evidence": "scheduling.jobs.bad_record_evidence",
    "jobs.scheduling.joined_splits": "scheduling.jobs.split_coalescing",
    "jobs.scheduling.stored": "scheduling.jobs.stored_state",
    "loops": "scheduling.loops",
    "loops.board": "scheduling.loops.job_listing",
    "loops.lanes": "scheduling.loops.call_streams",
    "messages.answers": "messages.call_cache",
    "messages.lanes": "messages.call_streams",
    "readers.members": "readers.archive_members",
    "readers.storage.changes": "readers.storage.conditional_writes",
    "readers.storage.stamps": "readers.storage.checksums",
    "readers.storage.time_limits": "readers.storage.timeouts",
    "readers.storage.unpacking": "readers.storage.compressed_files",
    "records": "dht.records",
    "ring": "dht.ring",
    "ring.acquaintances": "dht.ring.known_peers",
    "ring.detector": "dht.ring.failure_detector",
    "server.parts": "server.components",
    "server.vitals": "server.snapshot",
    "session.attendance": "session.heartbeat",
    "ssh_setup": "cli.ssh_setup",
    "ssh_setup.issuing": "cli.ssh_setup.certificates",
    "ssh_setup.release": "cli.ssh_setup.wheels",
    "transport": "dht.transport",
    "transport.lanes": "dht.transport.peer_queues",
    "util.advice": "util.hints",
    "util.function_needs": "util.column_usage",
    "util.text_traps": "util.key_type_warnings",
    "workers.call_link": "workers.call_channel",
    "workers.child.leftovers": "workers.child.reuse_check",
    "workers.pool.shares": "workers.pool.resources",
    "workers.pool.slot_shares": "workers.pool.fair_shares",
    "writers.type_notes": "writers.type_metadata",
    # Moved in earlier releases.
    "execution.steps": "execution.step_failures",
    "pipeline.plan": "execution.pipeline.plan",
    "pipeline.tasks.fusion": "execution.operations.fusion",
    **{
        f"pipeline.tasks.{name}": f"execution.pipeline.{name}"
        for name in (
            *("files", "job_stages", "joins", "keys", "outputs", "program"),
            *("sampling", "side_inputs", "sorting"),
        )
    },
}
"""The current name of each moved module or package, by its former name.

A package's entry also covers its modules, unless they have an entry of their own. If a module moves
again, update its entry and add the new one above it, because cache keys use the last entry.
So a module that has moved back has an entry that maps its name to itself.
"""

_ORIGINAL_NAMES = {current: former for former, current in MOVED_MODULES.items()}


def _translate(module_name: str, table: dict[str, str]) -> str:
    """Translate a module's name by replacing its longest prefix that is a key of ``table``."""
    if not module_name.startswith(_PREFIX):
        return module_name
    name = module_name.removeprefix(_PREFIX)
    prefix = name
    while prefix:
        if prefix in table:
            return _PREFIX + table[prefix] + name.removeprefix(prefix)
        prefix = prefix.rpartition(".")[0]
    return module_name


def original_name_of(module_name: str) -> str:
    """Return the name that a module had before it moved, or its own name if it never did."""
    return _translate(module_name, _ORIGINAL_NAMES)


def serve_former_names(module_name: str) -> None:
    """Add a ``__getattr__`` to a module that resolves its former names and submodules."""
    locations = FORMER_NAMES.get(module_name.removeprefix(_PREFIX), {})

    def __getattr__(name: str) -> object:
        if f"{module_name}.{name}".removeprefix(_PREFIX) in MOVED_MODULES:
            return importlib.import_module(f"{module_name}.{name}")
        if name not in locations:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        module, current_name = locations[name]
        return getattr(importlib.import_module(_PREFIX + module), current_name)

    vars(sys.modules[module_name])["__getattr__"] = __getattr__


def _forward_attributes(module: ModuleType, target: ModuleType) -> None:
    """Forward attribute lookups from the stub ``module`` to the moved package ``target``."""

    def __getattr__(name: str) -> object:
        if name == "__all__":
            public = [name for name in vars(target) if not name.startswith("_")]
            return getattr(target, name, public)

        # A submodule might have moved separately from its package. Raising AttributeError makes the
        # import system look up the submodule by its full name.
        is_moved_submodule = f"{module.__name__}.{name}".removeprefix(_PREFIX) in MOVED_MODULES
        if is_moved_submodule or name.startswith("__"):
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")
        return getattr(target, name)

    vars(module)["__getattr__"] = __getattr__


def install_finder() -> None:
    """Make the former modules importable. The finder comes last, so it hides no real module."""
    sys.meta_path.append(_FormerModuleFinder())


class _FormerModuleFinder:
    """Finds and loads the listed modules that no longer exist (see :mod:`importlib.abc`)."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        if name.removeprefix(_PREFIX) not in FORMER_NAMES and not self._has_moved(name):
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an ordinary, empty module."""

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name.removeprefix(_PREFIX) in FORMER_NAMES:
            serve_former_names(name)
            return
        target = importlib.import_module(_translate(name, MOVED_MODULES))
        if hasattr(target, "__path__"):
            # An alias of a package would load second copies of its modules under the former names.
            _forward_attributes(module, target)
        else:
            # Both names refer to one module, so that patching the former path has an effect.
            sys.modules[name] = target

    def _has_moved(self, name: str) -> bool:
        # This import is slow, and most processes never look for a former name.
        from importlib.util import find_spec

        current_name = _translate(name, MOVED_MODULES)
        return current_name != name and find_spec(current_name) is not None
