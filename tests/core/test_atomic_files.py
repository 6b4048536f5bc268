"""A file is replaced whole or not at all."""

import pytest

from trainingkit.core.files import open_atomic


def test_a_failed_write_keeps_the_old_file_and_leaves_no_other(tmp_path):
    path = tmp_path / "file"
    path.write_text("old")
    with pytest.raises(ZeroDivisionError), open_atomic(path) as file:
        file.write(b"new")
        raise ZeroDivisionError
    assert list(tmp_path.iterdir()) == [path] and path.read_text() == "old"


def test_concurrent_writers_do_not_mix_their_content(tmp_path):
    path = tmp_path / "file"
    with open_atomic(path) as last, open_atomic(path) as first:
        first.write(b"the first to finish")
        last.write(b"last")
    assert path.read_text() == "last"


def test_only_a_private_file_has_other_permissions_than_a_new_one(tmp_path):
    (tmp_path / "plain").touch()
    with open_atomic(tmp_path / "usual"), open_atomic(tmp_path / "private", private=True):
        pass
    assert (tmp_path / "usual").stat().st_mode == (tmp_path / "plain").stat().st_mode
    assert (tmp_path / "private").stat().st_mode & 0o777 == 0o600
