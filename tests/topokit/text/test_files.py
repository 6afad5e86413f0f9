"""Text as people save it, and files that are written whole or not at all."""

import os

import pytest

import topokit.text.files
from topokit.errors import InputError
from topokit.text.cells import read_table
from topokit.text.files import open_atomic_write, read_bytes, write_bytes, write_text


def test_errors_give_the_line_of_unmatched_quotes():
    with pytest.raises(InputError, match="line 2: the file is not CSV"):
        read_table('a,b\n"c,d\n')


@pytest.mark.skipif(os.name == "nt", reason="Windows has no modes")
@pytest.mark.parametrize("mode", [0o600, 0o640, 0o444, 0o775])
def test_a_replaced_file_keeps_its_mode_and_is_private_while_it_is_written(tmp_path, mode):
    path = tmp_path / "s.json"
    write_text(path, "old")
    path.chmod(mode)
    with open_atomic_write(path) as file:
        file.write(b"new")
        assert not os.fstat(file.fileno()).st_mode & 0o077
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", mode)


def test_a_failing_write_leaves_the_old_file(tmp_path, monkeypatch):
    path = tmp_path / "s.json"
    write_text(path, "old")

    def fail_halfway():
        with open_atomic_write(path) as file:
            file.write(b"new")
            raise KeyError

    def refuse(*_):
        raise PermissionError(13, "Permission denied")

    def no_space(_):
        raise OSError(28, "No space left on device")

    with pytest.raises(KeyError):
        fail_halfway()
    for name, failure, words in (
        ("replace", refuse, "permission denied"),
        ("fsync", no_space, "No space left on device"),
    ):
        monkeypatch.setattr(topokit.text.files.os, name, failure)
        with pytest.raises(InputError, match=rf"cannot write .*s\.json: {words}"):
            write_bytes(path, b"new")
    assert path.read_text() == "old"
    assert os.listdir(tmp_path) == ["s.json"]


def test_on_windows_a_write_waits_for_a_reader_to_close_the_file(tmp_path, monkeypatch):
    replace = os.replace

    def refuse_once(*_):
        monkeypatch.setattr(os, "replace", replace)
        raise PermissionError(13, "Access is denied")

    monkeypatch.setattr(topokit.text.files, "MOVE_RETRIES", 1)
    monkeypatch.setattr(os, "replace", refuse_once)
    write_text(tmp_path / "log", "new")
    assert (tmp_path / "log").read_text() == "new"


@pytest.mark.skipif(os.name == "nt", reason="Windows has no umask and no /dev/null")
def test_writes_follow_symlinks_support_devices_and_respect_the_umask(tmp_path):
    (tmp_path / "link.txt").symlink_to("real.txt")
    old = os.umask(0o027)
    try:
        write_text(tmp_path / "link.txt", "new")
    finally:
        os.umask(old)
    assert (tmp_path / "link.txt").is_symlink()
    assert (tmp_path / "real.txt").read_text() == "new"
    assert (tmp_path / "real.txt").stat().st_mode & 0o777 == 0o640
    write_text("/dev/null", "gone")


def test_errors_for_paths_that_are_not_files(tmp_path):
    (tmp_path / "file").write_text("")
    below_file = "not exist" if os.name == "nt" else "a part of the path is a file"
    for name, message in ((".", "it is a folder"), ("file/a", below_file), ("no/a", "not exist")):
        with pytest.raises(InputError, match=f"cannot write .*{message}"):
            write_text(tmp_path / name, "x")
    for path, message in ((tmp_path, "it is a folder, not a file"), ("a\0b.json", "null")):
        with pytest.raises(InputError, match=f"cannot read .*{message}"):
            read_bytes(path)
