"""The verdicts of function checks, and how many of them a node keeps."""

from types import SimpleNamespace

from scheduling_fakes import died, member

from map_reduce.messages import Busy, CheckVerdict, Done, Functions, InlineItems, Rejected, names
from map_reduce.scheduling.effects import as_steps
from map_reduce.scheduling.runner.checks import (
    CHECK_INLINE_BYTES_MAX,
    CHECKS_KEPT_MAX,
    VERDICT_S_MAX,
    FunctionChecker,
)


class Node:
    def __init__(self):
        self.now_s, self.submitted, self.log = 100.0, [], []
        self.checker = FunctionChecker(
            SimpleNamespace(member=member(1)),
            SimpleNamespace(now_s=lambda: self.now_s),
            SimpleNamespace(start=lambda group, steps: list(steps)),
            SimpleNamespace(submit=self.submitted.append),
            SimpleNamespace(
                fetch=lambda order: as_steps(dict),
                forget_job=lambda name: self.log.append(("forget", name)),
            ),
            SimpleNamespace(add=lambda *printed: self.log.append(printed)),
            lambda name: self.log.append(("verdict", name)),
        )

    def start(self, name, code_bytes=0, sample_bytes=()):
        splits = [InlineItems(bytes(size), 1, 0, False) for size in sample_bytes]
        message = SimpleNamespace(
            check_id=name,
            functions=Functions(bytes(code_bytes), None, b""),
            count=None,
            workers_per_node=0,
            sample=SimpleNamespace(splits=splits) if splits else None,
        )
        return self.checker.start(message)

    def finish(self, index):
        self.submitted[index].ended(died(), None)


def test_check_runs_once_and_keeps_only_lines_printed_while_loading():
    node, name = Node(), names.check("job", 1)
    assert node.checker.has_verdict(name)
    assert isinstance(node.checker.verdict(name), Rejected)
    assert [node.start(name), node.start(name), len(node.submitted)] == [Done(), Done(), 1]
    assert not node.checker.has_verdict(name)
    lines = [SimpleNamespace(phase=phase) for phase in ("load", "map")]
    node.submitted[0].wrote(lines)
    node.finish(0)
    assert node.checker.has_verdict(name)
    assert node.checker.verdict(name) == CheckVerdict(ready=True, failure=died().failure)
    assert node.log == [("job", lines[:1]), ("verdict", name), ("forget", name)]


def test_functions_and_whole_sample_each_have_inline_limit():
    node, limit = Node(), CHECK_INLINE_BYTES_MAX
    assert node.start("a", limit, [limit - 1, 1]) == Done()
    assert isinstance(node.start("b", limit + 1), Rejected)
    assert isinstance(node.start("c", 0, [limit, 1]), Rejected)


def test_full_checker_evicts_only_delivered_or_expired_verdicts():
    node = Node()
    assert {node.start(str(number)) for number in range(CHECKS_KEPT_MAX)} == {Done()}
    node.checker.verdict("0")
    node.finish(1)
    node.finish(2)
    node.now_s += VERDICT_S_MAX
    assert node.start("a") == Busy()
    node.checker.verdict("2")
    assert [node.start("a"), node.start("b")] == [Done(), Busy()]
    node.now_s += 1
    assert [node.start("b"), node.start("c")] == [Done(), Busy()]
