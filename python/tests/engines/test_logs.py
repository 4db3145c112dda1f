"""The log names the cluster and the path of a client, and the node, the address and the cause of each failure."""

import json
import logging
import os
import socket
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import hearth
from hearth_testkit import Node, free_port, start_node, until

KEYS = [b"k" * 32]
BLOCKS = [b"block"]
OUTAGE = "every block is a miss"


def run_hearth(node: Node, *arguments: str) -> subprocess.CompletedProcess[str]:
    program = Path(os.environ["HEARTHD"]).with_name("hearth")
    return subprocess.run([program, "--addr", node.addr, *arguments], capture_output=True, text=True)


def run_python(program: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", textwrap.dedent(program)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)


def wait_for_line(caplog: pytest.LogCaptureFixture, *texts: str) -> logging.LogRecord:
    """Returns the first record that contains all texts."""

    def find() -> list[logging.LogRecord]:
        return [record for record in caplog.records if all(text in record.getMessage() for text in texts)]

    until(find)
    return find()[0]


def outage_line(addr: str, caplog: pytest.LogCaptureFixture, failed_address: str) -> str:
    """Returns the warning of a client whose put fails at `failed_address`."""
    with hearth.Client(addr) as client:
        assert not any(client.put_from(KEYS, BLOCKS))
        record = wait_for_line(caplog, OUTAGE, failed_address)
    assert (record.name, record.levelname) == ("hearth", "WARNING")
    return record.getMessage()


@pytest.fixture
def walled_node(hearthd: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """A node whose block service is not at the address that it advertises, so that a test can take its place."""
    monkeypatch.setenv("HEARTH_SOCKET_DIR", "off")
    monkeypatch.setenv("HEARTH_NAME", "walled")
    monkeypatch.setenv("HEARTH_ADVERTISE_HOST", "127.0.0.1")
    node = start_node(hearthd, tmp_path / "node", data_host="127.0.0.2")
    yield node
    node.kill()


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_client_logs_its_cluster_and_its_path_once(node, caplog, monkeypatch, transport: str):
    caplog.set_level(logging.INFO, "hearth")
    if transport == "tcp":
        monkeypatch.setenv("HEARTH_SOCKET_DIR", "off")
    status = json.loads(run_hearth(node, "status", "-o", "json").stdout)
    cluster = f"{status['cluster_id']} ({status['cluster_name']})"
    with hearth.Client(node.addr) as client:
        assert all(client.put_from(KEYS, BLOCKS, deadline_ms=30_000))
        node.kill()
        node.start()
        # Waits until the client has reconnected.
        until(lambda: all(client.put_from(KEYS, BLOCKS)))
        # Events are logged in order, so this line follows all lines about connections.
        node.kill()
        caplog_length = len(caplog.records)
        until(lambda: not any(client.put_from(KEYS, BLOCKS)) and OUTAGE in "".join(caplog.messages[caplog_length:]))
    (line,) = [message for message in caplog.messages if message.startswith("connected")]
    assert f"cluster {cluster} through {transport}: node 1 " in line and line.endswith(f":{node.data_port}")


def test_a_refused_connection_is_named(caplog):
    address = f"127.0.0.1:{free_port()}"
    assert f"{address}: connection refused" in outage_line(address, caplog, address)


def test_a_cause_that_changes_during_an_outage_is_named(caplog):
    port = free_port()
    with hearth.Client(f"127.0.0.1:{port}") as client:
        assert not any(client.put_from(KEYS, BLOCKS))
        wait_for_line(caplog, OUTAGE, "connection refused")
        with socket.create_server(("127.0.0.1", port)):
            wait_for_line(caplog, "still serves no block", f"127.0.0.1:{port}: no response in time")


def test_a_wrong_port_names_the_right_one(node, caplog):
    advice = f"use port {node.addr.rpartition(':')[2]}"
    block_address = f"127.0.0.1:{node.data_port}"
    assert f"this is an HTTP port; {advice}" in outage_line(node.http, caplog, node.http)
    assert f"block port of a node, its --data-listen; {advice}" in outage_line(block_address, caplog, block_address)


def test_a_blocked_block_port_is_named(walled_node, caplog, tmp_path):
    address = f"127.0.0.1:{walled_node.data_port}"
    # Like a firewall that drops packets, this listener never answers.
    with socket.create_server(("127.0.0.1", walled_node.data_port)):
        line = outage_line(walled_node.addr, caplog, address)
    assert f'node 1 "walled" at {address}: no connection in time' in line and "firewall" in line

    (tmp_path / "block").write_bytes(b"block")
    put = run_hearth(walled_node, "put", str(tmp_path / "block"))
    assert put.returncode == 3 and f'node 1 "walled" at {address}: connection refused' in put.stderr, put.stderr


def answer_as_another_build(listener: socket.socket) -> None:
    """Answers each handshake with the header of a frame of version 999, until the listener is shut down."""
    while True:
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        with connection:
            magic = connection.recv(4_096)[:4]
            connection.sendall((magic + (999).to_bytes(2, "little")).ljust(32, b"\0"))


def test_a_node_of_another_build_is_named(walled_node, caplog):
    address = f"127.0.0.1:{walled_node.data_port}"
    with socket.create_server(("127.0.0.1", walled_node.data_port)) as listener:
        threading.Thread(target=answer_as_another_build, args=(listener,), daemon=True).start()
        line = outage_line(walled_node.addr, caplog, address)
        listener.shutdown(socket.SHUT_RDWR)
    assert f'node 1 "walled" at {address}: it runs a different build' in line and "version 999" in line


def test_a_failed_node_is_logged_although_another_one_serves(node, caplog):
    dead = f"127.0.0.1:{free_port()}"
    with hearth.Client([dead, node.addr]) as client:
        assert all(client.put_from(KEYS, BLOCKS, deadline_ms=30_000))
        assert wait_for_line(caplog, f"cannot use {dead}: connection refused").levelname == "WARNING"


def test_a_handler_that_hangs_delays_neither_calls_nor_the_exit():
    program = """
        import logging, threading, hearth
        class Hanging(logging.Filter):
            def filter(self, record):
                entered.set()
                threading.Event().wait()
        entered = threading.Event()
        logging.getLogger("hearth").addFilter(Hanging())
        for _ in range(100):
            assert hearth.Client("127.0.0.1:1").lookup([b"k" * 32]).statuses == ["unreachable"]
            entered.wait()
    """
    run_python(program)


def test_repeated_lines_are_limited_and_the_exit_logs_the_rest():
    program = """
        import time, hearth
        began = time.monotonic()
        for _ in range(200):
            hearth.Client("127.0.0.1:1").lookup([b"k" * 32])
        print(time.monotonic() - began)
    """
    ended = run_python(program)
    burst, interval_seconds = 20, 5
    assert burst <= ended.stderr.count("cannot use 127.0.0.1:1") <= burst + 1 + float(ended.stdout) / interval_seconds


def test_a_forked_process_and_its_parent_each_log_their_own_events():
    program = """
        import logging, os, sys, hearth
        logging.basicConfig(format="%(process)d %(message)s")
        inherited = hearth.Client("127.0.0.1:1")
        if (child := os.fork()) == 0:
            inherited.lookup([b"k" * 32])
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0
        hearth.Client("127.0.0.1:2").lookup([b"k" * 32])
        print(os.getpid(), child)
    """
    ended = run_python(program)
    parent, child = ended.stdout.split()
    assert f"{child} Hearth cannot use 127.0.0.1:1:" in ended.stderr
    assert f"{parent} Hearth cannot use 127.0.0.1:2:" in ended.stderr
