"""Invalid arguments raise typed exceptions, and the client remains usable."""

import mmap
import os

import numpy as np
import pytest
from conftest import BLOCK_BYTES

import hearth
from hearth.engine.settings import DeviceSettings, EngineSettings
from hearth_testkit.tensors import CUDA, Freed, Tensor

KEY = b"k" * 32


def released() -> memoryview:
    view = memoryview(bytearray(BLOCK_BYTES))
    view.release()
    return view


def unmapped() -> mmap.mmap:
    pages = mmap.mmap(-1, BLOCK_BYTES)
    pages.close()
    return pages


BUFFERS = {
    "read-only": (lambda: bytes(BLOCK_BYTES), hearth.BufferError, "read-only"),
    "no memory": (object, hearth.BufferError, "bytes-like"),
    "empty": (bytearray, hearth.BufferError, "empty"),
    "no pieces": (list, hearth.BufferError, "at least one piece"),
    "references": (lambda: np.full(8, None, object), hearth.BufferError, "references"),
    "columns": (lambda: np.zeros((64, 64))[:, 1], hearth.BufferError, "not contiguous"),
    "tensor's columns": (lambda: Tensor(np.zeros((64, 64))[:, 1]), hearth.BufferError, "not contiguous"),
    "released": (released, hearth.BufferError, "released"),
    "unmapped": (unmapped, hearth.BufferError, "closed"),
    "freed tensor": (Freed, hearth.BufferError, "freed"),
    # The message depends on the machine: there may be no driver, no GPU, or a GPU that does not own the memory.
    "no memory of a GPU": (lambda: Tensor(np.zeros(8), CUDA), hearth.DeviceError, "CUDA driver|of this GPU"),
    "tensor of Vulkan": (lambda: Tensor(np.zeros(8), 7), hearth.DeviceError, "device 7:0"),
}


@pytest.mark.parametrize("name", BUFFERS)
def test_unusable_buffers_are_refused(client, name):
    make, error, text = BUFFERS[name]
    with pytest.raises(error, match=text) as raised:
        client.get_into([KEY, KEY], [bytearray(BLOCK_BYTES), make()])
    assert "block 1" in str(raised.value)
    assert client.exists([KEY]) == [False]


@pytest.mark.parametrize("keys", [[b"short"], [b"l" * 65], ["k" * 32], [None], 7, b"k" * 32, [KEY] * 32_769])
def test_invalid_keys_are_refused(client, keys):
    with pytest.raises(hearth.RequestError):
        client.exists(keys)


def test_invalid_parts_are_refused(client):
    for count, part in [(0, None), (1_025, None), (2, 2), (2, -1)]:
        with pytest.raises(hearth.RequestError, match="does not exist"):
            client.with_parts(count, part)
    with pytest.raises(hearth.RequestError, match="single part"):
        client.with_parts(2).put_from([KEY], [bytes(BLOCK_BYTES)])
    with pytest.raises(hearth.RequestError, match="split it"):
        client.with_parts(1_024).exists([KEY] * 33)
    assert client.with_parts(1_024).exists([KEY] * 32) == client.exists([KEY] * 32_768)[:32] == [False] * 32
    with pytest.raises(hearth.RequestError, match="split it"):
        client.with_parts(1_024).remove([KEY] * 5)


def test_invalid_options_are_refused(client):
    one = [bytearray(1)]
    for call in (
        lambda: client.get_into([KEY], one * 2),
        lambda: client.get_into([KEY] * 2, one),
        lambda: client.get_into([KEY], one, deadline_ms=0),
        lambda: client.get_into([KEY], one, urgency="now"),
        lambda: client.put_from([KEY], one, priority=101),
    ):
        with pytest.raises(hearth.RequestError):
            call()
    with pytest.raises(hearth.BufferError, match="limit"):
        client.put_from([KEY], [mmap.mmap(-1, (64 << 20) + 1)])


def test_buffers_of_another_block_size_are_refused(client):
    sized = client.with_layout(client.layout, block_bytes=BLOCK_BYTES)
    with pytest.raises(hearth.BufferError, match="blocks have 262144"):
        sized.put_from([KEY], [bytearray(BLOCK_BYTES // 2)])


def test_buffers_of_another_float_type_are_refused(client):
    caches = client.with_layout(hearth.Layout("llama", dtype="bf16"))
    for wrong in (np.zeros(8, np.float32), np.zeros(8, np.float16), Tensor(np.zeros(8))):
        with pytest.raises(hearth.BufferError, match="Bf16"):
            caches.put_from([KEY], [wrong])
        with pytest.raises(hearth.BufferError, match="Bf16"):
            caches.get_into([KEY], [wrong])
    # numpy has no bfloat16 and represents it by integers.
    assert caches.put_from([os.urandom(32)], [np.zeros(8, np.uint16)]).statuses == ["stored"]


def test_invalid_client_arguments_are_refused():
    for addr in ("no address", "127.0.0.1:port", []):
        with pytest.raises(hearth.ConfigError):
            hearth.Client(addr)
    with pytest.raises(hearth.ConfigError):
        hearth.Client("127.0.0.1:1", tls_dir="/nowhere")
    with pytest.raises(hearth.AccessError, match="hearth://namespace/team-a"):
        hearth.Client("127.0.0.1:1", namespace="team-a")
    assert hearth.Client("127.0.0.1:1", namespace="default")


class Settings(EngineSettings):
    config_name = "the file"


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"addr": "a:1", "adr": "b:1"},
        *({"addr": "a:1", "load_timeout_ms": wrong} for wrong in (0, "soon", "0s", "11min", 600_001)),
    ],
)
def test_invalid_settings_are_refused(monkeypatch, options):
    monkeypatch.delenv("HEARTH_ADDR", raising=False)
    with pytest.raises(hearth.ConfigError, match="the file"):
        Settings.read(options)


def test_engine_addresses_can_come_from_the_environment(monkeypatch):
    monkeypatch.setenv("HEARTH_ADDR", "a:1,b:1")
    assert Settings.read({}).addr == ["a:1", "b:1"]


@pytest.mark.parametrize("spelling", ["{0}, {0}", "{0},{0}", "{0},", " {0}\r\n"])
def test_addresses_are_spelled_as_for_the_command_line(cluster, monkeypatch, spelling):
    text = spelling.format(cluster[0].addr)
    monkeypatch.setenv("HEARTH_ADDR", text)
    for addr in [text, [text], Settings.read({}).addr, Settings.read({"addr": text}).addr]:
        with hearth.Client(addr, deadline_ms=30_000) as client:
            key = os.urandom(32)
            client.put_from([key], [b"block"])
            assert list(client.exists([key])) == [True]


def test_settings_accept_the_sizes_durations_and_lists_of_the_command_line():
    class Device(DeviceSettings):
        config_name = "the file"

    settings = Device.read({"addr": "a:1", "staging_bytes": "1.5 GiB", "load_timeout_ms": "2s", "harmless": "a, b,"})
    assert (settings.staging_bytes, settings.load_timeout_ms, settings.harmless) == (3 << 29, 2_000, ["a", "b"])
    with pytest.raises(hearth.ConfigError, match="ring_bytes in the file is '256'; add a unit"):
        Device.read({"addr": "a:1", "ring_bytes": "256"})


def test_the_directory_of_certificates_may_be_in_the_home_directory(monkeypatch):
    monkeypatch.setenv("HOME", "/nowhere")
    with pytest.raises(hearth.ConfigError, match=r"cannot read /nowhere/engine/ca\.crt"):
        hearth.Client("127.0.0.1:1", tls_dir="~/engine")


def test_a_closed_client_raises_closed_error(cluster):
    client = hearth.Client(cluster[0].addr)
    client.close()
    with pytest.raises(hearth.ClosedError):
        client.exists([KEY])
