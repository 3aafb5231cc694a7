"""The names, sizes and cache identities of a ``Source``'s parts."""

from map_reduce import Source
from map_reduce.client.inputs.source_parts import (
    PATH_CHARACTERS_MAX,
    REPR_CHARACTERS_MAX,
    describe_source,
    measure_source,
)
from map_reduce.client.inputs.stable.part_contents import describe_parts


def test_part_is_named_by_its_position_unless_it_has_a_unique_short_stable_description():
    path, number = "a" * PATH_CHARACTERS_MAX, 10 ** (REPR_CHARACTERS_MAX - 1)
    parts = [path + "a", number * 10, "a\nb", object(), "x", "x", path, number]
    names = [split.name for split in describe_source(Source(parts, str)).splits]
    unnamed = [f"part #{index}" for index in range(4)]
    assert names == [*unnamed, "x #4", "x #5", path, f"part {number}"]


def test_source_has_a_size_only_if_it_is_a_list_of_files(tmp_path):
    empty, full = tmp_path / "empty", tmp_path / "full"
    empty.touch()
    full.write_text("abc")
    assert measure_source(Source([empty, full, str(full)], str)) == 6
    for parts in [full, tmp_path], [full, 1], ["\0"], [tmp_path / "missing"], {full: 1}.keys():
        assert measure_source(Source(parts, str)) is None
    assert [one.size_bytes for one in describe_source(Source([1, full], str)).splits] == [0, 3]


def test_identity_of_a_part_depends_on_its_value_and_its_version_or_file(tmp_path):
    def identify(parts, version=None):
        return describe_parts(describe_source(Source(parts, str, version=version)))

    [zero, missing] = identify([1, 2], {1: 0}.get)
    assert missing is None
    assert identify([1], lambda part: 0)[0].digest == zero.digest
    assert identify([1], lambda part: 1)[0].digest != zero.digest
    assert identify([2], lambda part: 0)[0].digest != zero.digest
    path = tmp_path / "a"
    path.write_text("a")
    [missing, before] = identify([1, str(path)])
    path.write_text("bb")
    assert missing is None
    assert identify([str(path)])[0].digest != before.digest
