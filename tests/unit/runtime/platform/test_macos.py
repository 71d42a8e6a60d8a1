"""The macOS calls, with a fake `fcntl`, and the memory barriers that ARM needs."""

from __future__ import annotations

import errno
import os
import resource
import struct
import tempfile
import threading
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, call

import psutil
import pytest

from raylite.actors.cold.folder_store import FolderStore
from raylite.actors.startup.data_directory import DataDirectory
from raylite.actors.storage.files import RealFileSystem
from raylite.files.local_files import fsync_and_rename
from raylite.files.pipes import file_descriptor_for_path
from raylite.runtime.platform import machine
from raylite.runtime.platform.kernel import macos

F_PREALLOCATE, F_FULLFSYNC = 42, 51


def failure(number):
    return OSError(number, os.strerror(number))


@pytest.fixture
def fcntl(monkeypatch):
    fake = Mock()
    monkeypatch.setattr(macos, "fcntl", SimpleNamespace(fcntl=fake))
    monkeypatch.setattr(machine, "_os_system_calls", macos)
    return fake


@pytest.fixture
def fsync(monkeypatch):
    monkeypatch.setattr(os, "fsync", fake := Mock())
    return fake


@pytest.fixture
def file(tmp_path):
    with (tmp_path / "file").open("w+b", buffering=0) as opened:
        opened.write(b"data")
        yield opened.fileno()


def test_every_durable_write_flushes_the_drive(fcntl, fsync, file, tmp_path):
    flushed = set()
    fcntl.side_effect = lambda descriptor, command: flushed.add((os.fstat(descriptor).st_ino, command))

    def check(*paths):
        assert flushed == {(path.stat().st_ino, F_FULLFSYNC) for path in paths}
        flushed.clear()

    RealFileSystem().fdatasync(file)
    check(tmp_path / "file")
    RealFileSystem().sync_directory(tmp_path)
    check(tmp_path)
    DataDirectory(tmp_path).ensure_installation_identity()
    check(tmp_path, tmp_path / "system.json")
    FolderStore(tmp_path / "cold").put("object", b"data")
    check(tmp_path / "cold", tmp_path / "cold" / "object")
    fsync_and_rename(tmp_path / "file", tmp_path / "export")
    check(tmp_path, tmp_path / "export")
    fsync.assert_not_called()


@pytest.mark.parametrize("number", [errno.ENOTSUP, errno.ENOTTY, errno.EINVAL])
def test_file_system_without_full_sync_gets_fsync(fcntl, fsync, file, number):
    fcntl.side_effect = failure(number)
    machine.current_machine.fsync_file_data(file)
    fsync.assert_called_once_with(file)


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC])
def test_failed_full_sync_is_not_hidden_by_fsync(fcntl, fsync, file, number):
    fcntl.side_effect = failure(number)
    with pytest.raises(OSError, match=os.strerror(number)):
        machine.current_machine.fsync_file_data(file)
    assert (fcntl.call_count, fsync.call_count) == (1, 0)


def test_interrupted_full_sync_is_repeated(fcntl, fsync, file):
    fcntl.side_effect = [failure(errno.EINTR), 0]
    machine.current_machine.fsync(file)
    assert (fcntl.call_count, fsync.call_count) == (2, 0)


def test_allocation_reserves_the_missing_part_and_never_shrinks_a_file(fcntl, file):
    machine.current_machine.preallocate_file(file, 60, 40)
    machine.current_machine.preallocate_file(file, 0, 50)
    fcntl.assert_called_once_with(file, F_PREALLOCATE, struct.pack("Iiqqq", 4, 3, 0, 96, 0))
    assert os.pread(file, 200, 0) == b"data".ljust(100, b"\0")


def test_allocation_on_a_full_disk_leaves_the_file_alone(fcntl, file):
    fcntl.side_effect = failure(errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        machine.current_machine.preallocate_file(file, 0, 100)
    assert os.fstat(file).st_size == 4


def test_file_system_without_preallocation_gets_zeros(fcntl, file):
    fcntl.side_effect = failure(errno.ENOTSUP)
    size = (1 << 20) + 100
    machine.current_machine.preallocate_file(file, 0, size)
    assert os.pread(file, 2 * size, 0) == b"data".ljust(size, b"\0")


def test_tcp_options_are_set_and_a_reset_connection_is_tolerated():
    connected = Mock(**{"setsockopt.side_effect": failure(errno.EINVAL)})
    macos.set_tcp_ack_timeout(connected, 30)
    options = [one.args[1:] for one in connected.setsockopt.call_args_list[1:]]
    assert options == [(0x80, 30), (0x10, 10), (0x101, 10), (0x102, 2)]


@pytest.mark.parametrize(
    ("soft", "hard", "raised"),
    [
        (256, resource.RLIM_INFINITY, 10_240),
        (256, 4096, 4096),
        (65_536, 65_536, 0),
        (resource.RLIM_INFINITY,) * 2 + (0,),
    ],
)
def test_limit_on_open_files_is_only_raised(monkeypatch, soft, hard, raised):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", setrlimit := Mock(side_effect=ValueError))
    macos.raise_open_file_limit()
    assert setrlimit.call_args_list == ([call(resource.RLIMIT_NOFILE, (raised, hard))] if raised else [])


@pytest.mark.parametrize(
    "libc", [object(), Mock(**{"sysctlbyname.return_value": -1})], ids=["missing", "denied"]
)
def test_boot_time_identifies_the_boot_without_sysctl(monkeypatch, libc):
    monkeypatch.setattr(macos, "ctypes", Mock(wraps=macos.ctypes, CDLL=lambda _: libc))
    monkeypatch.setattr(psutil, "boot_time", Mock(side_effect=[1000.0, 1000.0, 2000.0]))
    assert macos.boot_id() == macos.boot_id() != macos.boot_id()


def test_pipe_is_ready_when_it_has_data_or_room():
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb", buffering=0) as pipe:
        assert not macos.wait_for_descriptor_ready(reading, 0, writing=False)
        assert macos.wait_for_descriptor_ready(writing, 0, writing=True)
        pipe.write(b"x")
        assert macos.wait_for_descriptor_ready(reading, 0, writing=False)


def test_closed_reader_is_noticed_without_a_write():
    reading, writing = os.pipe()
    with open(writing, "wb"):
        assert not machine.current_machine.is_pipe_or_socket_peer_closed(writing)
        os.close(reading)
        assert machine.current_machine.is_pipe_or_socket_peer_closed(writing)


def test_descriptor_is_recognized_where_it_is_no_link(monkeypatch, file):
    monkeypatch.setattr(os.path, "islink", lambda _: False)
    assert file_descriptor_for_path(Path(f"/dev/fd/{file}")) == file
    assert file_descriptor_for_path(Path("/dev/fd/999999")) is None


@pytest.mark.parametrize(
    ("default", "chosen"),
    [("/var/tmp", "/var/tmp"), ("/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T", "/tmp")],
)
def test_long_temporary_directory_is_not_used_for_sockets(monkeypatch, default, chosen):
    monkeypatch.setattr(tempfile, "tempdir", default)
    assert machine.socket_temp_directory(87) == chosen


def test_barrier_is_a_release_followed_by_an_acquire(fcntl, monkeypatch):
    lock = Mock()
    monkeypatch.setattr(machine, "threading", Mock(threading, Lock=lambda: lock))
    machine.current_machine.memory_barrier()
    assert lock.mock_calls[-2:] == [call.release(), call.acquire()]
