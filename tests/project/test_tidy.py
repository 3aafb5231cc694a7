"""Coding rules that ruff and import-linter cannot check, such as forbidden calls.

Nothing here runs the library; it reads the source.
"""

import ast
import dataclasses
import doctest
import functools
import gc
import re
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest
from cloudpickle import cloudpickle

from map_reduce import errors
from map_reduce.cli import logs
from map_reduce.messages import timeouts
from map_reduce.messages.base import ClientRequest, Message, NodeRequest, Response
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.util.user_folders import CACHE_VARIABLE

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "map_reduce"
MODULES = sorted([*PACKAGE.rglob("*.py"), *(ROOT / "simulation").rglob("*.py")])
TEXTS = sorted(
    path
    for folder in ("map_reduce", "simulation", "tests", "examples", "docs", "scripts", "benchmarks")
    for path in (ROOT / folder).rglob("*")
    if path.is_file() and "__pycache__" not in path.parts
) + sorted(ROOT.glob("*.md"))

PUBLIC_MODULES = {"calls", "counters", "errors", "files", "job", "maps", "source"}

IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__"}

RAW_BYTECODE = {"co_code", "_co_code_adaptive", "co_exceptiontable"}

CLOUDPICKLE_NAMES = {name for name in vars(cloudpickle) if re.match("_[A-Za-z]+_", name)}

USERS_SEE = {
    *(
        "client/server_interface.py",
        "client/jobs/handle.py",
        "client/jobs/job_control.py",
        "counters.py",
        "job.py",
    ),
    "files.py",
    "maps.py",
    "reducers/ready_made.py",
}
"""The modules in which public methods need docstrings too."""


def name_of(path: Path) -> str:
    return str(path.relative_to(ROOT)).removeprefix("map_reduce/")


def layer_of(path: Path) -> str:
    return name_of(path).partition("/")[0].removesuffix(".py")


def module_of(path: Path) -> str:
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@pytest.fixture(scope="module", autouse=True)
def trees():
    """Disable garbage collection, which would repeatedly scan millions of cached AST nodes."""
    gc.disable()
    yield
    tree_of.cache_clear()
    nodes_of.cache_clear()
    gc.enable()


@functools.cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


@functools.cache
def nodes_of(path: Path) -> tuple[ast.AST, ...]:
    return tuple(ast.walk(tree_of(path)))


KNOWN = {module_of(path) for path in MODULES}


def imports(node: ast.AST, path: Path) -> list[str]:
    """Return the modules that a statement imports, including by ``from package import module``."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if not isinstance(node, ast.ImportFrom):
        return []
    base = node.module or ""
    if node.level:
        package = module_of(path).split(".")
        package = package if path.name == "__init__.py" else package[:-1]
        base = ".".join([*package[: len(package) - node.level + 1], *filter(None, [base])])
    below = [f"{base}.{alias.name}" for alias in node.names]
    return [name if name in KNOWN else base for name in below]


@functools.cache
def all_imports(path: Path) -> list[str]:
    """Return all modules that a file imports, including inside functions."""
    return [name for node in nodes_of(path) for name in imports(node, path)]


# ------------------------------------------------------------------ import rules


def test_package_top_level_has_only_public_modules():
    names = {path.stem for path in PACKAGE.glob("*.py") if not path.name.startswith("_")}
    assert names == PUBLIC_MODULES


def find_pure_modules() -> list[Path]:
    """Return the modules that import-linter's contract for pure code applies to."""
    tools = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]
    [contract] = [
        entry for entry in tools["importlinter"]["contracts"] if entry.get("id") == "pure"
    ]
    drivers = [entry.removesuffix(" -> *") for entry in contract["ignore_imports"]]
    return [
        path
        for package in contract["source_modules"]
        for path in ROOT.joinpath(*package.split(".")).rglob("*.py")
        if not any(fnmatchcase(module_of(path), driver) for driver in drivers)
    ]


def test_pure_modules_call_no_impure_builtins():
    modules = find_pure_modules()
    assert modules
    assert not [
        f"{name_of(path)} calls {name}"
        for path in modules
        for name in called_names(path) & IMPURE_CALLS
    ]


def called_names(path: Path) -> set[str]:
    return {
        node.func.id
        for node in nodes_of(path)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
    }


def test_only_one_module_reads_bytecode():
    readers = {
        name_of(path)
        for path in MODULES
        if any(getattr(node, "attr", "") in RAW_BYTECODE for node in nodes_of(path))
    }
    assert readers == {"analysis/bytecode.py"}


def test_only_one_module_uses_cloudpickle_internals():
    users = {
        name_of(path)
        for path in MODULES
        if any(getattr(node, "attr", "") in CLOUDPICKLE_NAMES for node in nodes_of(path))
    }
    assert users == {"pickling/cloudpickle_internals.py"}


def test_readers_do_not_list_folders():
    listing = re.compile(r"\b(os\.(listdir|scandir|walk)|i?glob|rglob|iterdir)\(")
    readers = [path for path in MODULES if layer_of(path) == "readers"]
    assert [name_of(path) for path in readers if listing.search(path.read_text("utf-8"))] == []


def test_modules_have_no_import_cycles():
    """Imports inside functions and under TYPE_CHECKING count, too.

    import-linter's ``acyclic_siblings`` does not fit: it also rejects cycles between folders.
    """
    edges = {
        module_of(path): (set(all_imports(path)) & KNOWN) - {module_of(path)} for path in MODULES
    }
    finished: set[str] = set()

    def visit(module, way):
        assert module not in way, " -> ".join([*way[way.index(module) :], module])
        if module not in finished:
            for target in sorted(edges[module]):
                visit(target, [*way, module])
            finished.add(module)

    for module in sorted(edges):
        visit(module, [])


def test_every_message_type_declares_its_allowed_sender():
    assert Message.__subclasses__() == [ClientRequest, NodeRequest, Response]


# ------------------------------------------------------------------ module rules


def test_failure_detection_timeouts_are_defined_in_one_module():
    time = re.compile(r"\w*(?:DEAD_|SILEN|GONE|LEASE|LOST)\w*_S(?:_MAX)? = ")
    found = [
        f"{name_of(path)}: {line}"
        for path in MODULES
        if not name_of(path).startswith(("messages/timeouts.py", "simulation/", "testing/"))
        for line in path.read_text(encoding="utf-8").splitlines()
        if time.match(line)
    ]
    assert not found, "put it into map_reduce/messages/timeouts.py, with its reason"
    named = re.findall(r"\b[A-Z]+_[A-Z_]+\b", timeouts.__doc__ or "")
    assert set(named) <= set(vars(timeouts))


def is_twin(path: Path) -> bool:
    """Return whether this is the Windows counterpart of a documented POSIX module."""
    return path.name == "windows.py" and path.with_name("posix.py").exists()


def test_no_file_has_merge_conflict_markers():
    marks = re.compile(rb"^(<{7}|>{7}) ", re.MULTILINE)
    assert [path for path in TEXTS if marks.search(path.read_bytes())] == []


def test_no_message_refers_to_repository_file():
    """Users of the installed package do not have the repository's files."""
    for path in PACKAGE.rglob("*.py"):
        docstrings = {node.value for node in nodes_of(path) if isinstance(node, ast.Expr)}
        for node in nodes_of(path):
            if isinstance(node, ast.Constant) and node not in docstrings:
                assert not re.search(r"\b(docs|examples|scripts|deploy)/", str(node.value)), path


def test_no_file_has_unfinished_work_markers():
    marks = "|".join(["TO" + "DO", "FIX" + "ME", "X" * 3])
    found = []
    for path in TEXTS:
        if ROOT / "benchmarks" / "data" in path.parents:
            continue  # This is third-party text, from benchmarks/lib/make_text.py.
        try:
            text = path.read_text(encoding="utf-8")
        except UnicodeDecodeError:  # Skip binary files.
            continue
        found += [f"{path}: {mark}" for mark in re.findall(rf"\b(?:{marks})\b.*", text)]
    assert not found


def test_public_names_have_docstrings():
    wrong = []
    for path in MODULES:
        tree = tree_of(path)
        if tree.body and not ast.get_docstring(tree):
            wrong.append(name_of(path))
        names = undescribed([] if is_twin(path) else tree.body, name_of(path) in USERS_SEE)
        wrong += [f"{name_of(path)}: {name}" for name in names]
    assert not wrong, "\n".join(wrong)


def undescribed(body: list[ast.stmt], methods: bool):
    """Find the public classes and functions that are missing a docstring.

    Classes that only have fields, and single-statement functions, are exempt.
    """
    for node in body:
        if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            only_fields = all(isinstance(line, ast.AnnAssign | ast.Assign) for line in node.body)
            if not ast.get_docstring(node) and not only_fields:
                yield node.name
            if methods:
                yield from (f"{node.name}.{name}" for name in undescribed(node.body, methods))
        elif isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
            short = len(node.body) == 1 and not methods
            is_overload = "overload" in map(ast.unparse, node.decorator_list)
            if not ast.get_docstring(node) and not short and not is_overload:
                yield node.name


# ------------------------------------------------------------------ tests


def test_tests_wait_for_events_and_never_sleep():
    """Use ``support/waiting.py`` instead. Waiting on an event that is never set counts as sleep."""
    assert not [
        f"{path.name}:{node.lineno}"
        for path in sorted((ROOT / "tests").rglob("*.py"))
        if path.name != "waiting.py"
        if re.search(r"sleep|Event\(\)", path.read_text(encoding="utf-8"))
        for node in nodes_of(path)
        if (isinstance(node, ast.Attribute) and (is_time_sleep(node) or is_idle_wait(node)))
        or (isinstance(node, ast.ImportFrom) and node.module == "time" and sleeps_among(node))
    ]


def is_idle_wait(node: ast.Attribute) -> bool:
    pattern = r"((threading\.)?Event\(\)|(self\.)?_?(pause|never|tick|idle))\.wait"
    return node.attr == "wait" and bool(re.fullmatch(pattern, ast.unparse(node)))


def is_time_sleep(node: ast.Attribute) -> bool:
    return node.attr == "sleep" and ast.unparse(node) == "time.sleep"


def sleeps_among(node: ast.ImportFrom) -> bool:
    return any(alias.name == "sleep" for alias in node.names)


def test_file_names_are_unique():
    names = [path.name for path in (ROOT / "tests").rglob("test_*.py")]
    assert len(names) == len(set(names))


# ------------------------------------------------------------------ documentation


def settings_table(config: type) -> list[str]:
    """The rows of ``docs/operating/settings.md`` for a configuration."""
    rows = ["| setting | variable | default | bounds | meaning |", "|---|---|---|---|---|"]
    for setting in dataclasses.fields(config):
        about = setting.metadata
        default = (
            "" if setting.default in (None, "", dataclasses.MISSING) else f"`{setting.default}`"
        )
        bounds = " … ".join(
            f"{about[end]:.15g}" if abs(about[end]) != float("inf") else ""
            for end in ("low", "high")
        )
        rows.append(
            f"| `{setting.name}` | `{about['variable']}` | {default or '–'} "
            f"| {bounds.strip(' …')} | {about['about']} |"
        )
    return rows


@pytest.mark.parametrize("config", [ClusterConfig, NodeConfig])
def test_every_setting_is_documented(config):
    written = (ROOT / "docs/operating/settings.md").read_text(encoding="utf-8").splitlines()
    rows = settings_table(config)
    missing = [row for row in rows if row not in written]
    assert not missing, "\n".join(["write:", *missing])


def test_every_documented_setting_exists():
    text = (ROOT / "docs/operating/settings.md").read_text(encoding="utf-8")
    variables = {
        setting.metadata["variable"]
        for config in (ClusterConfig, NodeConfig)
        for setting in dataclasses.fields(config)
    } | {logs.LEVEL_VARIABLE, logs.FORMAT_VARIABLE, CACHE_VARIABLE}
    assert set(re.findall(r"\bMR_[A-Z_]*[A-Z]", text)) == variables


def test_error_tree_in_docstring_matches_class_hierarchy():
    drawn: dict[str, str] = {}
    way: list[tuple[int, str]] = []
    for line in (errors.__doc__ or "").splitlines():
        if found := re.match(r"    ([│├└─ ]*)([A-Z]\w+)", line):
            depth = len(found[1])
            way = [step for step in way if step[0] < depth]
            drawn[found[2]] = way[-1][1] if way else "Exception"
            way.append((depth, found[2]))
    classes = {
        name: kind.__base__.__name__
        for name, kind in vars(errors).items()
        if isinstance(kind, type) and issubclass(kind, Exception)
    }
    assert drawn == classes | {"MapReduceWarning": "Exception"}


def python_blocks():
    for path in [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]:
        text = path.read_text(encoding="utf-8")
        blocks = re.finditer(r"^( *)```python\n(.*?)^ *```", text, re.MULTILINE | re.DOTALL)
        for number, block in enumerate(blocks, 1):
            indent = len(block[1])
            code = "".join(line[indent:] or "\n" for line in block[2].splitlines(keepends=True))
            yield pytest.param(code, id=f"{path.relative_to(ROOT)}:{number}")


@pytest.mark.parametrize("code", [*python_blocks()])
def test_python_in_the_documentation_compiles(code):
    if code.lstrip().startswith(">>>"):
        code = "".join(example.source for example in doctest.DocTestParser().get_examples(code))
    compile(code, "documentation", "exec")


# ------------------------------------------------------------------ self-tests


def test_source_checks_detect_sample_violations(tmp_path):
    assert len(MODULES) > 30
    source = "import a.b\nfrom c import d\ndef f():\n    import e\n"
    module = tmp_path / "m.py"
    module.write_text(source)
    assert all_imports(module) == ["a.b", "c", "e"]
    module = tmp_path / "n.py"
    module.write_text("class A:\n    x: int\nclass B:\n    def m(self):\n        pass\n")
    assert list(undescribed(tree_of(module).body, methods=True)) == ["B", "B.m"]
    assert list(undescribed(tree_of(module).body, methods=False)) == ["B"]


def test_typed_decoders_are_created_in_one_module():
    """Decoders created elsewhere can crash the process. See ``messages/base.py``."""
    found = set()
    for path in MODULES:
        for node in nodes_of(path):
            if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)):
                continue
            named = {keyword.arg for keyword in node.keywords}
            if (node.func.attr == "Decoder" and (node.args or named)) or (
                node.func.attr == "decode" and "type" in named
            ):
                found.add(name_of(path))
    assert found == {"messages/base.py"}


def test_benchmarks_measure_the_installed_package():
    """The source tree only contains the C extension after an editable install."""
    found = [
        path.name
        for path in (ROOT / "benchmarks").rglob("*.py")
        if re.search(r'sys\.path\b|"-m", "map_reduce"', path.read_text(encoding="utf-8"))
    ]
    assert not found


def test_modules_named_in_comments_exist():
    folders = ("map_reduce", "simulation", "benchmarks", "tests", "docs")
    known = {path.name for folder in folders for path in (ROOT / folder).rglob("*.py")}
    known |= {"jobs.py", "program.py", "workloads.py"}  # Examples use these names for users' files.
    pages = [ROOT / "docs" / "architecture.md"]
    pages += [
        path for name in ("internals", "decisions") for path in (ROOT / "docs" / name).iterdir()
    ]
    missing = {
        f"{path.relative_to(ROOT)}: {name}"
        for path in [*MODULES, *pages]
        for name in re.findall(r"(?<![\w.-])[a-z_]{3,}\.py\b", path.read_text(encoding="utf-8"))
        if name not in known
    }
    assert not missing, "\n".join(sorted(missing))
