"""The journals in which 0.3.0 to 0.5.0 cached call results are read beside result files."""

import msgspec
import pytest
from call_result_files import (
    KEY,
    TOKENS,
    damage,
    found,
    key_of,
    numbers_of,
    row,
    singles,
)

from map_reduce.cache.call_results import files, merging
from map_reduce.cache.call_results.merging import Merger
from map_reduce.cache.call_results.reader import CallResultReader
from map_reduce.execution.calls.journal import make_result_id


class TestJournalsOfEarlierReleases:
    OF_0_3, OF_0_5 = "0-3-" + "a" * 12, "3-4-" + "b" * 16

    @pytest.fixture(autouse=True)
    def journals(self, store, put):
        rows = [row(2), row(0, has_failed=True), row(1, printed=[("stdout", b"secret")])]
        without_ids = [msgspec.structs.astuple(one)[:8] for one in rows]
        put(store, KEY, self.OF_0_3, msgspec.msgpack.encode([TOKENS, without_ids]))
        put(store, KEY, self.OF_0_5, msgspec.msgpack.encode([(), [row(3)]]))

    def check(self, own):
        answers = own.find([*map(key_of, range(4))])
        assert numbers_of(answers) == [None, 1, 2, 3]
        ids = [make_result_id(f"{self.OF_0_3} {place}".encode()) for place in (1, 2)]
        assert [one.id for one in answers[1:]] == [*ids, 4]
        assert [one.tokens for one in answers[1:]] == [TOKENS, TOKENS, ()]

    def test_journals_are_unchanged_by_merge_of_result_files(
        self, store, add, put, folder, tmp_path
    ):
        for number in range(merging.FAN_IN):
            put(store, KEY, f"7-8-{number:016x}", b"no journal")
        before = {path: path.read_bytes() for path in folder.iterdir()}
        add(store, *singles(30)[4:])
        assert Merger(store, tmp_path).merge_tiers(files.list_files(store, KEY)) == 1
        assert {path: path.read_bytes() for path in before} == before
        self.check(CallResultReader(store, KEY))

    def test_journal_row_corrupted_after_indexing_is_not_served(self, store, folder):
        own = CallResultReader(store, KEY)
        self.check(own)
        damage(folder / self.OF_0_3, b"answer 1")
        assert found(own, 4) == [None, None, 2, 3]

    @pytest.mark.parametrize("needs_origin", [False, True])
    def test_repeated_call_does_not_overwrite_stored_result(self, store, add, put, needs_origin):
        add(store, [row(9, needs_origin=needs_origin)])
        again = row(9, needs_origin=needs_origin, pickled=b"answer 99;", answer_id=5)
        put(store, KEY, "9-10-" + "c" * 16, msgspec.msgpack.encode([(), [again]]))
        assert found(store, 10)[9] == 9

    @pytest.mark.parametrize(
        ("in_journal", "in_file", "needs_origin"),
        [([5, 7], [6, 8], False), ([6], [8], True), ([6, 8], [6], False)],
        ids=["repeated", "resumed", "partly converted by 0.6"],
    )
    def test_equal_items_get_results_from_both_files_and_journals(
        self, store, add, put, in_journal, in_file, needs_origin
    ):
        def rows(numbers):
            return [row(number, "a", "here", needs_origin=needs_origin) for number in numbers]

        add(store, rows(in_file))
        put(store, KEY, "5-9-" + "c" * 16, msgspec.msgpack.encode([(), rows(in_journal)]))
        keys = [key_of("a", "here", occurrence) for occurrence in range(2)]
        assert numbers_of(CallResultReader(store, KEY).find(keys)) == [6, 8]
