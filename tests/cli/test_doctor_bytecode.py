"""``doctor`` reports a package that has no cached bytecode."""

import py_compile

from map_reduce.cli.doctor import _check_bytecode


def test_missing_bytecode_is_reported_as_notice_not_error(tmp_path):
    module = tmp_path / "module.py"
    module.touch()
    (note,) = _check_bytecode(module)
    assert (note.status, note.is_note) == (0, True)
    assert "compileall" in note.text
    py_compile.compile(str(module))
    assert not [*_check_bytecode(module)]
