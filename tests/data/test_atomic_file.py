"""The permissions of a file that is written atomically."""

import os
import stat
from unittest.mock import Mock

import pytest

from cluster.data.files.jsonl import atomic_file, atomic_folder, write_rows


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def path(tmp_path):
    before = os.umask(0o022)
    yield tmp_path / "out.jsonl"
    os.umask(before)


@pytest.mark.parametrize(("options", "mode"), [({}, 0o644), ({"mode": 0o600}, 0o600)])
def test_a_new_file_gets_the_given_mode_less_the_umask(path, options, mode):
    with atomic_file(path, **options) as file:
        file.write(b"new")
    assert mode_of(path) == mode


@pytest.mark.parametrize("mode", [0o600, 0o664, 0o440])
def test_a_replaced_file_keeps_its_mode_from_the_first_byte(path, mode):
    path.touch()
    path.chmod(mode)
    with atomic_file(path) as file:
        assert {mode_of(each) for each in path.parent.iterdir()} == {mode}
        file.write(b"new")
    assert mode_of(path) == mode
    assert path.read_bytes() == b"new"


def test_a_replaced_folder_keeps_its_mode(path):
    path.mkdir(0o700)
    with atomic_folder(path):
        path.rmdir()
    assert mode_of(path) == 0o700


def test_a_replaced_file_keeps_its_group(path):
    allowed = os.getgroups() if os.geteuid() else [12345]
    group = max(set(allowed) - {os.getegid()}, default=os.getegid())
    path.touch()
    os.chown(path, -1, group)
    write_rows(path, [{}])
    assert path.stat().st_gid == group


def test_another_group_gains_no_access_if_the_group_cannot_be_kept(path, monkeypatch):
    path.touch()
    path.chmod(0o660)
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError))
    write_rows(path, [{}])
    assert mode_of(path) == 0o600
