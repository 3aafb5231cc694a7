"""A worker copies the script's logging configuration, and forwards its records."""

import functools
import io
import logging
import os
import pickle
import sys
from fractions import Fraction

import pytest
from fake_processes import Unloadable

from map_reduce.errors import MapReduceWarning
from map_reduce.pickling import PROCESS, log_settings, process_settings, script_files
from map_reduce.pickling.log_records import ForwardingHandler, Receivers, SerializedLogRecord
from map_reduce.pickling.log_state import FormatterState, WorkerFormatter


class Logs:
    """Gives the script, and then a worker, its own tree of loggers."""

    def __init__(self, patch):
        self._patch = patch
        self.sent = []

    def reset(self):
        root = logging.RootLogger(logging.WARNING)
        self._patch.setattr(logging, "root", root)
        self._patch.setattr(logging.Logger, "manager", logging.Manager(root))
        self._patch.setattr(logging, "basicConfig", logging.basicConfig)
        self._patch.setattr(log_settings, "_ADDED", [])
        self._patch.setattr(log_settings, "_CONFIGURED", {})
        PROCESS.send_log_record = self.receive
        return logging.getLogger("shop")

    def receive(self, data, line):
        self.sent.append((SerializedLogRecord.from_bytes(data), line))

    def start_worker(self, *imported, forwards=True):
        self.settings = log_settings.get_logging_settings(pickle.dumps, forwards=forwards)
        logger = self.reset()
        logger.handlers += imported
        log_settings.apply_logging_settings(self.settings)
        return logger


@pytest.fixture
def logs(sandbox, monkeypatch):
    return Logs(monkeypatch)


class Prefixed(logging.Formatter):
    def __init__(self, *words):
        self.words = words

    def format(self, record):
        return " ".join([*self.words, record.getMessage()])


def make_handler(stream, level=0, formatter=None, filters=()):
    handler = logging.StreamHandler(stream)
    handler.setLevel(level)
    handler.setFormatter(formatter)
    handler.filters += filters
    return handler


def is_public(record):
    return record.msg != "private"


def test_each_attribute_of_a_logger_is_copied(logs):
    logs.reset()
    assert process_settings.capture_settings()["logging"] == {}
    changes = {"level": 10, "propagate": False, "disabled": True, "filters": [is_public]}
    for name, value in changes.items():
        setattr(logs.reset(), name, value)
        logging.getLogger("other.unchanged")
        assert [*process_settings.capture_settings()["logging"]["loggers"]] == ["root", "shop"]
        logger = logs.start_worker()
        log_settings.apply_logging_settings(logs.settings)
        assert getattr(logger, name) == value
    logs.reset()
    logging.disable(30)
    assert process_settings.capture_settings(private=True)["logging"]["forwards"]
    assert logs.start_worker().manager.disable == 30


def test_remote_worker_copies_only_handlers_of_standard_streams(logs, capsys):
    formats = {"%": "%(asctime)s {%(message)s}", "{": "{asctime} {message}", "$": "$message!"}
    logs.reset().handlers += [
        *(make_handler(sys.stdout, 40, logging.Formatter(formats[s], "now", s)) for s in formats),
        make_handler(sys.stderr, filters=[is_public]),
        make_handler(io.StringIO()),
    ]
    logger = logs.start_worker(forwards=False)
    log_settings.apply_logging_settings(logs.settings)
    logger.warning("private")
    logger.error("a")
    assert capsys.readouterr() == ("now {a}\nnow a\na!\n", "a\n")
    imported = logging.NullHandler()
    assert logs.start_worker(imported, forwards=False).handlers == [imported]


def test_each_handler_of_script_receives_a_record_once(logs):
    handlers = logs.reset().handlers = [
        make_handler(io.StringIO(), filters=[is_public]),
        make_handler(sys.stdout, 50),
        make_handler(sys.stderr, 40, logging.Formatter("<%(message)s>")),
        make_handler(io.StringIO(), 35, Prefixed(), [is_public, lambda record: True]),
        logging.NullHandler(),
    ]
    logger = logs.start_worker(make_handler(sys.stdout))
    assert len(logger.handlers) == 2
    for level, message in ((30, "a"), (35, "private"), (40, "b")):
        logger.log(level, message)
    logger.handlers = handlers
    assert [(record.receivers.find(), record.message, line) for record, line in logs.sent] == [
        (handlers[:1], "a", ""),
        (handlers[1:], "private", ""),
        (handlers[:1], "b", ""),
        (handlers[1:], "b", "<b>"),
    ]
    assert not any(record.texts for record, _ in logs.sent)


def test_script_filters_records_if_worker_cannot_load_a_filter(logs):
    logs.reset().addHandler(make_handler(sys.stdout, 0, Prefixed(), [is_public, Unloadable()]))
    with pytest.warns(MapReduceWarning, match="log filter 1"):
        logs.start_worker().error("private")
    assert [(record.receivers, record.texts) for record, _ in logs.sent] == [
        (Receivers("shop"), {})
    ]


def test_imported_memory_handlers_are_kept_and_files_are_closed(logs, tmp_path):
    logs.reset().handlers += [make_handler(io.StringIO()) for _ in range(2)]
    twins = [make_handler(io.StringIO()) for _ in range(2)]
    file = logging.FileHandler(tmp_path / "log")
    assert logs.start_worker(file, *twins).handlers[1:] == twins
    assert file.stream is None
    logs.reset().setLevel(10)
    assert logs.start_worker(*twins).handlers == twins


@pytest.mark.parametrize(
    ("is_picklable", "imported", "text"),
    [(True, "other", "script a"), (False, "script", "script a"), (False, "other", None)],
)
def test_worker_formats_only_with_equivalent_formatter(logs, is_picklable, imported, text):
    kind = Prefixed if is_picklable else type("Local", (Prefixed,), {})
    handler = make_handler(sys.stdout, formatter=kind("script"))
    logs.reset().addHandler(handler)
    logs.start_worker(make_handler(sys.stdout, formatter=kind(imported))).error("a")
    assert logs.sent[0][0].texts == ({id(handler): text} if text else {})


def test_script_formats_for_custom_handler_or_record_factory(logs, monkeypatch):
    handler = type("Custom", (logging.StreamHandler,), {"format": repr})(sys.stdout)
    handler.setFormatter(Prefixed())
    logs.reset().addHandler(handler)
    logs.start_worker().error("a")
    logs.reset().addHandler(make_handler(sys.stdout, 40, Prefixed()))
    logger = logs.start_worker()
    monkeypatch.setattr(logging, "_logRecordFactory", type("Record", (logging.LogRecord,), {}))
    log_settings.apply_logging_settings(logs.settings)
    logger.error("b")
    assert [(record.texts, line) for record, line in logs.sent] == [({}, ""), ({}, "b")]
    assert type(logs.sent[0][0].unpack(ValueError)).__name__ == "Record"


def test_basic_config_works_once_unless_script_has_visible_output(logs, tmp_path):
    file = logging.FileHandler(tmp_path / "log", delay=True)
    levels = []
    for handler in (make_handler(io.StringIO()), make_handler(sys.stdout), file):
        logs.reset().parent.addHandler(handler)
        logs.start_worker()
        logging.basicConfig(level=10)
        logging.basicConfig(level=20)
        levels.append(logging.root.level)
    assert levels == [10, 30, 30]


def test_loggers_that_worker_has_changed_are_omitted(logs):
    changes = {"level": 20, "propagate": False, "disabled": True, "handlers": [make_handler(None)]}
    logs.reset()
    for name in changes:
        logging.getLogger(name).setLevel(10)
    logs.start_worker()
    for name, value in changes.items():
        setattr(logging.getLogger(name), name, value)
    logging.disable(5)
    logs.settings["loggers"]["new"] = ()
    remaining = log_settings.omit_changed_loggers(logs.settings)
    assert ([*remaining["loggers"]], remaining["disabled"]) == (["root", "new"], 5)


def forward(logs, message, *arguments, **options):
    logger = logs.reset()
    logger.addHandler(ForwardingHandler(Receivers("shop"), logs.receive))
    logger.error(message, *arguments, **options)
    return logs.sent[-1][0].unpack(RuntimeError)


def test_record_keeps_its_values_or_their_text(logs, sandbox):
    PROCESS.find_item_number = lambda: 7
    rows = (n for n in [])
    record = forward(logs, "%d%%", 1, extra={"a": Fraction(1, 3), "b": rows, "c": Unloadable()})
    assert (record.msg, record.args, record.exc_info) == ("%d%%", (1,), None)
    assert (record.a, record.b, record.c) == (Fraction(1, 3), str(rows), "an unloadable object")
    assert (logs.sent[0][0].item, logs.sent[0][0].message) == (7, "1%")
    now = logging.makeLogRecord({})
    elapsed_ms = 1000 * (now.created - record.created)
    assert now.relativeCreated - record.relativeCreated == pytest.approx(elapsed_ms, abs=1)
    record = forward(logs, "%s%%", rows)
    assert (record.msg, record.args) == (f"{rows}%", ())
    assert forward(logs, {1: [2], "b": rows}).msg == {1: [2], "b": str(rows)}
    assert forward(logs, {(1,): 2}).msg == {"(1,)": 2}
    assert forward(logs, rows).msg == str(rows)


def test_exception_of_record_is_rebuilt_without_an_import(logs, sandbox):
    kind = sandbox.load("rules", "class A:\n class Refused(Exception): pass").A.Refused
    assert forward(logs, "a", exc_info=kind("no")).exc_info[0] is kind
    del sys.modules["rules"]
    stand_in, error, _ = logs.sent[0][0].unpack(RuntimeError).exc_info
    assert (stand_in.__name__, str(error)) == ("Refused", "no")
    assert str(error.__cause__) == "\nrules.A.Refused: no"
    assert "rules" not in sys.modules
    assert forward(logs, "a", exc_info=(None, None, None)).exc_info is None


def test_failing_formatters_do_not_affect_the_record(logs):
    handler = ForwardingHandler(Receivers("shop"), logs.receive)
    handler.formats = {1: lambda record: vars(record).update(msg="b"), 2: int, 3: Prefixed().format}
    handler.shown_level = 0
    handler.setFormatter(logging.Formatter("%(missing)s"))
    handler.emit(logging.makeLogRecord({"msg": "a", "levelno": 30}))
    assert [(record.texts, line) for record, line in logs.sent] == [({3: "a"}, "a")]


FORMATTER = """
import itertools, logging, words
class Box: pass
BOX = Box(); NUMBERS = itertools.count(); UNUSED = 0
def helper(): return lambda: (BOX, words.HIDDEN, helper)
class Base(logging.Formatter):
    width = 1
    def format(self, record): return helper and str(record or next(NUMBERS))
class Formatter(Base): pass
formatter = Formatter()
"""


def test_formatter_state_covers_the_variables_that_it_uses(sandbox):
    sandbox.write({"words": "HIDDEN = []"})
    main = sandbox.run(FORMATTER)
    state = FormatterState(main.formatter)
    changes = (
        "BOX.a = 1",
        "next(NUMBERS)",
        "words.HIDDEN += [1]",
        "Base.width = 2",
        "formatter.a = 1",
    )
    for change in (*changes, "UNUSED = 1"):
        before = state.digest()
        exec(change, vars(main))
        assert (state.digest() != before) == (change in changes), change


def test_formatter_is_used_from_first_match_until_it_changes_state(sandbox):
    sandbox.write({"words": ""})
    main = sandbox.run(FORMATTER)
    digest = FormatterState(main.formatter).digest()
    main.Base.width = 2
    format_record = WorkerFormatter(main.formatter, digest)
    texts = []
    for width, record in ((2, "a"), (1, "b"), (3, "c"), (3, ""), (3, "d")):
        main.Base.width = width
        texts.append(format_record(record))
    assert texts == [None, "b", "c", None, None]


@pytest.mark.posix
@pytest.mark.parametrize("kind", ["file", "delayed", "stream"])
def test_script_and_import_append_to_shared_log(logs, tmp_path, monkeypatch, kind):
    monkeypatch.setattr(script_files, "_outer_logs", {})
    path = tmp_path / "log"
    file = logging.FileHandler(path, "w", delay=kind == "delayed")
    logger = logs.reset()
    logger.addHandler(make_handler(file.stream) if kind == "stream" else file)
    files = process_settings.share_files()
    for _ in range(2):
        with process_settings.protect_shared_files({"files": files}), open(path, "w") as opened:
            opened.write("worker\n")
        logger.error("script")
    file.close()
    assert path.read_text() == "worker\nscript\n" * 2
    assert file.mode == ("w" if kind == "stream" else "a")
    assert script_files.share_files([])[str(path)] == "log"


def test_import_cannot_truncate_file_of_memmap(tmp_path):
    path = tmp_path / "array"
    path.write_bytes(b"data")
    mapping = functools.partial(int)
    script_files.get_mapping_identity(mapping, 0, str(path))
    plain_open = open
    with script_files.prevent_truncation(script_files.share_files([])):
        with open(path, "w+b") as file:
            file.write(b"zeros")
        with open(path, "rb") as file:
            assert file.read() == b"data"
    assert open is plain_open
    assert script_files.find_log_file(logging.FileHandler(os.devnull, delay=True)) == ""


def test_formatter_is_sent_only_if_user_defines_it(logs, sandbox):
    vendor = sandbox.load(
        "vendor", "import logging\nclass F(logging.Formatter): pass", installed=True
    )
    formatters = [Prefixed(), vendor.F(), logging.Formatter(), None]
    logs.reset().handlers += [make_handler(sys.stdout, 0, formatter) for formatter in formatters]
    pickled = []
    log_settings.get_logging_settings(pickled.append, forwards=True)
    assert pickled == formatters[:1]


def test_imported_formatter_of_another_class_is_not_used(logs):
    script, imported = (type(name, (Prefixed,), {})() for name in "AB")
    logs.reset().addHandler(make_handler(sys.stdout, formatter=script))
    logs.start_worker(make_handler(sys.stdout, formatter=imported)).error("a")
    assert logs.sent[0][0].texts == {}
