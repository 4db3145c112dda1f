"""Blocks are in no core file and no child process (INV-TENANT). These tests ask the kernel, not the library."""

import ctypes
import mmap
import os
import resource
import select
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from conftest import BLOCK_BYTES

import hearth
from hearth_testkit import Node, start_node, until
from hearth_testkit.cuda import Driver
from hearth_testkit.memory import MappedRange, check_in_fork, read_mappings

MAP_FIXED_NOREPLACE = 0x100000
ENGINE = f"""
import os, sys, hearth
client = hearth.Client(sys.argv[1], deadline_ms=10_000)
saved, kept = bytearray({BLOCK_BYTES}), bytearray({BLOCK_BYTES})
open("saved", "rb", buffering=0).readinto(saved)
open("kept", "rb", buffering=0).readinto(kept)
assert client.put_from([os.urandom(32)], [saved]).prefix == 1
saved[:] = bytes(len(saved))
print("ready", flush=True)
input()
"""
"""Afterwards, one block is only in the staging memory and the arena. The other one is in the heap."""


def shared_mappings(process_id: int) -> list[MappedRange]:
    return [mapping for mapping in read_mappings(process_id) if "memfd:hearth-" in mapping.name]


def open_files() -> set[str]:
    names = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            names.add(str(descriptor.readlink()))
    return names


def abort_with_core(process_id: int) -> None:
    Path(f"/proc/{process_id}/coredump_filter").write_text("0x73")  # The default, and shared huge pages.
    resource.prlimit(process_id, resource.RLIMIT_CORE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    os.kill(process_id, signal.SIGABRT)


def search_core(folder: Path, texts: dict[str, bytes]) -> list[str]:
    """Returns the names of the texts whose beginning is in the folder's core file, and removes that file."""
    (path,) = folder.glob("core*")
    # Most of a core file is holes, which `tar` skips without reading them.
    core = subprocess.check_output(["tar", "--create", "--sparse", "--remove-files", path.name], cwd=folder)
    return [name for name, text in texts.items() if text[:4_096] in core]


def test_the_core_files_of_an_engine_and_a_node_have_no_stored_block(hearthd: Path, tmp_path: Path, monkeypatch, blocks):
    pattern = Path("/proc/sys/kernel/core_pattern").read_text()
    if not pattern.startswith("core") or resource.getrlimit(resource.RLIMIT_CORE)[1] != resource.RLIM_INFINITY:
        pytest.skip("needs `sysctl kernel.core_pattern=core`, and no hard limit for core files")
    monkeypatch.chdir(tmp_path)
    keys, (foreign, saved, kept) = blocks(3)
    Path("saved").write_bytes(saved)
    Path("kept").write_bytes(kept)
    node = start_node(hearthd, tmp_path / "node")
    try:
        texts = {"foreign": foreign, "saved": saved, "kept": kept, "address": node.addr.encode()}
        with hearth.Client(node.addr, deadline_ms=10_000) as client:
            assert client.put_from(keys[:1], [foreign]).prefix == 1
            with subprocess.Popen(
                [sys.executable, "-c", ENGINE, node.addr], stdin=subprocess.PIPE, stdout=subprocess.PIPE
            ) as engine:
                assert engine.stdout.readline() == b"ready\n"
                assert len(shared_mappings(engine.pid)) == 2
                abort_with_core(engine.pid)
                assert engine.wait() == -signal.SIGABRT
            assert search_core(tmp_path, texts) == ["kept", "address"]

            abort_with_core(node.pid)
            node.expect_exit(-signal.SIGABRT)
            assert search_core(tmp_path, texts) == ["address"]
    finally:
        node.kill()


def test_a_child_has_no_mapping_and_no_descriptor_of_blocks(node: Node, blocks):
    def has_nothing() -> None:
        assert not shared_mappings(os.getpid())
        assert not any("memfd:hearth-" in name for name in open_files())

    with hearth.Client(node.addr, deadline_ms=10_000) as client:
        assert client.put_from(*blocks(1)).prefix == 1
        for process_id in (os.getpid(), node.pid):
            mappings = shared_mappings(process_id)
            assert {mapping.name.split()[0] for mapping in mappings} == {"/memfd:hearth-arena", "/memfd:hearth-staging"}
            assert all({"dd", "dc"} <= mapping.flags for mapping in mappings)
        assert any("memfd:hearth-" in name for name in open_files())
        check_in_fork(has_nothing)
        assert client.put_from(*blocks(1)).prefix == 1


def test_a_child_has_no_socket_on_which_an_arena_can_still_arrive(node: Node, blocks, monkeypatch, tmp_path: Path):
    """An unread descriptor in a socket keeps the arena allocated. The listener is like a node that freezes in the handshake."""
    (real_socket,) = Path(os.environ["HEARTH_SOCKET_DIR"]).glob(f"*{node.data_port}*.sock")
    monkeypatch.setenv("HEARTH_SOCKET_DIR", str(tmp_path))
    with socket.socket(socket.AF_UNIX) as listener, hearth.Client(node.addr, deadline_ms=500) as client:
        listener.bind(str(tmp_path / real_socket.name))
        listener.listen()
        until(lambda: client.submit_put(*blocks(1)) and select.select([listener], [], [], 1)[0])
        with listener.accept()[0] as connection:
            connection.settimeout(30)
            assert connection.recv(64).startswith(b"HRTHshm")

            def ends_with_the_parents_deadline() -> None:
                # Without requested events, `poll` reports only that the last copy of the other end was closed.
                closing = select.poll()
                closing.register(connection, 0)
                assert closing.poll(30_000)

            check_in_fork(ends_with_the_parents_deadline)


def test_a_child_that_drops_what_it_has_inherited_keeps_its_own_memory(node: Node, blocks):
    Driver(os.environ["HEARTH_CUDA"])
    before = read_mappings(os.getpid())
    # Nothing else refers to the staging memory of this GPU, so the child drops it.
    inherited = {"gpu": hearth.Gpu(0, ring_bytes=8 << 20), "client": hearth.Client(node.addr, deadline_ms=10_000)}
    assert inherited["client"].put_from(*blocks(1)).prefix == 1
    confined = [mapping for mapping in read_mappings(os.getpid()) if {"dd", "dc"} <= mapping.flags and mapping not in before]
    starts = [mapping.addresses.start for mapping in confined if "memfd:hearth-" in mapping.name]
    assert 0 < len(starts) < len(confined), "the driver's memory for uploads is confined too"

    def keeps_own_memory() -> None:
        libc = ctypes.CDLL(None)
        libc.mmap.restype = ctypes.c_void_p
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_FIXED_NOREPLACE
        for start in starts:
            assert libc.mmap(ctypes.c_void_p(start), 1, mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, ctypes.c_long(0)) == start
            ctypes.memmove(start, b"own", 3)
        assert inherited["client"].put_from(*blocks(1)).prefix == 1
        descriptors = set(os.listdir("/proc/self/fd"))
        del inherited["gpu"]
        assert descriptors - set(os.listdir("/proc/self/fd")), "the staging memory is dropped"
        inherited.clear()
        assert all(ctypes.string_at(start, 3) == b"own" for start in starts)

    check_in_fork(keeps_own_memory)
    inherited["client"].close()
