"""Ids of checkpoints, and of the weights of a running engine (INV-SAME)."""

import hashlib
import json
import logging
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from threading import Event

import pytest

from hearth.client import AdapterClient
from hearth.engine import weights
from hearth.engine.identity import weight_versions
from hearth.engine.identity.used_blocks import UsedBlocks
from hearth.engine.identity.weight_versions import WeightVersions
from hearth.engine.weights import ChangedWeightsError, Checkpoint, UnknownWeightsError, identify_checkpoint
from hearth.vllm import Settings
from hearth_testkit import start_node, until

COMMIT = "a" * 40
FILE_BYTES = 1 << 20
FIRST, SECOND = (Checkpoint(name, "", frozenset({"a", "b"})) for name in ("first", "second"))


class Resolved(str):
    """A revision as the Hugging Face client returns it after it was resolved on the hub."""

    resolved = COMMIT


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "cache").mkdir()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder, header = tmp_path / "model", json.dumps({"__metadata__": {}, "k_scale": {}}).encode()
    folder.mkdir()
    (folder / "config.json").write_text('{"layers": 2}')
    (folder / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + os.urandom(FILE_BYTES))
    return folder


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the files that were hashed. Digests are remembered at once."""
    names, read = [], weights._read_digest
    monkeypatch.setattr(weights, "SETTLED_NS", -1)
    monkeypatch.setattr(weights, "_read_digest", lambda path, progress: names.append(path.name) or read(path, progress))
    return names


def flip_bit(file: Path, offset: int) -> None:
    """Changes one bit, and restores the time of the last modification."""
    status, content = file.stat(), bytearray(file.read_bytes())
    content[offset] ^= 1
    # Timestamps have the resolution of the kernel's tick.
    until(lambda: file.write_bytes(content) and file.stat().st_ctime_ns > status.st_ctime_ns)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


def test_a_copy_has_the_same_id_and_every_bit_counts(model: Path, reads: list[str]):
    copy = shutil.copytree(model, model.with_name("copy"))
    (copy / "README.md").write_text("a copy")
    (copy / "config.json").write_text('{"transformers_version": "5", "layers": 2}')
    ids = [identify_checkpoint(str(model))]
    assert identify_checkpoint(str(copy), "main") == ids[0] and ids[0].tensors == {"k_scale"}
    for offset in (100, 700_001, -1):
        flip_bit(copy / "model.safetensors", offset)
        ids.append(identify_checkpoint(str(copy)))
    for name in ("modeling.py", "preprocessor_config.json", "trained.pt", "checkpoint-1.bin"):
        (copy / name).write_text("new")
        ids.append(identify_checkpoint(str(copy)))
    assert len(set(ids)) == len(ids)


def test_a_later_start_reads_no_weights(model: Path, reads: list[str], monkeypatch: pytest.MonkeyPatch):
    first = identify_checkpoint(str(model))
    assert identify_checkpoint(str(model)) == first and reads == ["model.safetensors"]
    monkeypatch.setenv("XDG_CACHE_HOME", "/dev/null")
    assert identify_checkpoint(str(model)) == first, "without a cache, the file is read again"


def download_file(snapshot: Path, name: str, content: bytes, blob_name: str, *, has_shared_blobs: bool) -> None:
    """Writes a file of a snapshot as the Hugging Face client does. Release 2.8 shares the files behind blobs between models."""
    model_folder = snapshot.parent.parent
    blob = model_folder / "blobs" / blob_name
    blob.parent.mkdir(exist_ok=True)
    if has_shared_blobs:
        xet_hash = os.urandom(32).hex()
        shared_file = model_folder.parent / "blobs" / xet_hash[:2] / xet_hash
        shared_file.parent.mkdir(parents=True, exist_ok=True)
        blob.symlink_to(os.path.relpath(shared_file, blob.parent))
    blob.write_bytes(content)
    (snapshot / name).symlink_to(os.path.relpath(blob, snapshot))


@pytest.fixture(params=[False, True], ids=["own blobs", "shared blobs"])
def has_shared_blobs(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture
def snapshot(model: Path, *, has_shared_blobs: bool) -> Path:
    """A download of `model` with the name org/model, in a cache beside it."""
    model_folder = model.with_name("models--org--model")
    folder = model_folder / "snapshots" / COMMIT
    folder.mkdir(parents=True)
    (model_folder / "refs").mkdir()
    (model_folder / "refs" / "main").write_text(COMMIT)
    shutil.copy(model / "config.json", folder)
    content = (model / "model.safetensors").read_bytes()
    download_file(folder, "model.safetensors", content, hashlib.sha256(content).hexdigest(), has_shared_blobs=has_shared_blobs)
    return folder


def test_a_hub_model_is_identified_without_reading_it(model: Path, snapshot: Path, reads: list[str]):
    ids = {identify_checkpoint("org/model", revision, str(model.parent)) for revision in (None, COMMIT, Resolved("v1"))}
    assert not reads
    assert ids == {identify_checkpoint(str(model))}


@pytest.mark.parametrize(("variable", "value"), [("VLLM_USE_MODELSCOPE", " True"), ("SGLANG_USE_MODELSCOPE", "1")])
def test_a_name_on_modelscope_is_not_taken_for_the_hub_model_of_that_name(
    model: Path, snapshot: Path, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
):
    monkeypatch.setenv(variable, "false")
    hub_model = identify_checkpoint("org/model", None, str(model.parent))

    monkeypatch.setenv(variable, value)
    with pytest.raises(UnknownWeightsError, match="ModelScope"):
        identify_checkpoint("org/model", None, str(model.parent))
    assert identify_checkpoint(str(snapshot)) == hub_model


def test_a_hub_model_that_the_engine_downloads_after_its_start_is_known(model: Path, snapshot: Path, *, has_shared_blobs: bool):
    download_file(snapshot, "model.safetensors.index.json", b"{}", "b" * 40, has_shared_blobs=has_shared_blobs)
    before_the_download_ns = model.stat().st_ctime_ns - 1
    at_first_start = identify_checkpoint("org/model", None, str(model.parent), read_since_ns=before_the_download_ns)
    assert at_first_start == identify_checkpoint("org/model", None, str(model.parent))


def test_an_edited_hub_model_has_another_id_also_behind_a_newer_link(model: Path, snapshot: Path):
    file = snapshot / "model.safetensors"
    original = identify_checkpoint(str(file))
    until(lambda: file.write_bytes(b"edited") and identify_checkpoint(str(file)) != original)
    link = model.with_name("link.safetensors")
    link.symlink_to(file)
    assert identify_checkpoint(str(link)) == identify_checkpoint(str(file))


def test_weights_that_are_elsewhere_or_were_replaced_meanwhile_are_unknown(model: Path):
    with pytest.raises(UnknownWeightsError, match=r"^its files are not on this host$"):
        identify_checkpoint("s3://user:secret@bucket/model")
    began_ns = (model / "model.safetensors").stat().st_ctime_ns
    identify_checkpoint(str(model), read_since_ns=time.time_ns())
    (model / "engine.log").write_text("started")
    identify_checkpoint(str(model), read_since_ns=began_ns)
    moved = model.with_name("moved")
    until(lambda: model.rename(moved).rename(model).stat().st_ctime_ns > model.stat().st_mtime_ns)
    with pytest.raises(UnknownWeightsError, match="have changed"):
        identify_checkpoint(str(model), read_since_ns=began_ns)
    (model / "another.log").write_text("started")
    flip_bit(model / "model.safetensors", 100)
    with pytest.raises(UnknownWeightsError, match="have changed"):
        identify_checkpoint(str(model), read_since_ns=began_ns)


def later_time() -> int:
    """Returns a time after all earlier changes of files and before all later ones, whose timestamps lag by a tick."""
    now = time.time_ns()
    time.sleep(0.05)
    return now


def test_a_folder_whose_status_changes_without_a_move_keeps_its_weights(model: Path):
    """Overlayfs sets only the ctime of a folder when a container first writes below it. So does chmod."""
    outer = model.with_name("outer")
    outer.mkdir()
    inner = model.rename(outer / "model")
    original = identify_checkpoint(str(inner))
    began_ns = later_time()
    outer.chmod(0o700)
    assert identify_checkpoint(str(inner), read_since_ns=began_ns) == original

    outer.rename(outer.with_name("moved")).rename(outer)
    with pytest.raises(ChangedWeightsError):
        identify_checkpoint(str(inner), read_since_ns=began_ns)


@pytest.mark.parametrize("swap", ["folder", "link behind a link", "hub reference"])
def test_a_checkpoint_that_is_swapped_for_an_older_one_is_unknown_even_with_a_revision(model: Path, swap: str):
    hub, link, inner = model.with_name("models--org--model"), model.with_name("link"), model.with_name("inner")
    other = shutil.copytree(model, hub / "snapshots" / COMMIT)
    shutil.copytree(model, hub / "snapshots" / "former")
    (hub / "refs").mkdir()
    (hub / "refs" / "main").write_text("former")
    inner.symlink_to(model)
    link.symlink_to(inner)
    name, began_ns = "org/model" if swap == "hub reference" else str(link), later_time()

    def identify() -> Checkpoint:
        return identify_checkpoint(name, None, str(model.parent), read_since_ns=began_ns)

    identify()
    if swap == "folder":
        shutil.rmtree(model)
        (other.rename(model) / ".done").touch()
    elif swap == "link behind a link":
        inner.unlink()
        inner.symlink_to(other)
    else:
        (hub / "refs" / "main").write_text(COMMIT)
    with pytest.raises(ChangedWeightsError):
        identify()
    settings = Settings.read({"addr": "unused", "revision": "7"})
    assert WeightVersions(settings, identify).id != WeightVersions(settings, identify).id


def engine(first: Checkpoint | None = FIRST, **settings: str) -> WeightVersions:
    return WeightVersions(Settings.read({"addr": "unused"} | settings), identifying(first))


def identifying(checkpoint: Checkpoint | None) -> Callable[[], Checkpoint]:
    return lambda: checkpoint or identify_checkpoint("s3://bucket/model")


def after(versions: WeightVersions, events: str) -> str:
    """Returns the id after events that are separated by spaces. `=a` is a checksum, and `=loaded` that of the last files."""
    actions = {
        "reload": lambda: versions.record_checkpoint(identifying(SECOND)),
        "partial": lambda: versions.record_checkpoint(identifying(Checkpoint("part", "", frozenset({"a"})))),
        "larger": lambda: versions.record_checkpoint(identifying(Checkpoint("larger", "", frozenset("abc")))),
        "unidentified": lambda: versions.record_checkpoint(identifying(None)),
        "update": lambda: versions.record_change("a trainer has sent tensors"),
    }
    for event in events.split():
        if event in actions:
            actions[event]()
        elif event.startswith("="):
            versions.record_checksums({"rank 0": event}, loaded={"rank 0": "=loaded"})
        else:
            versions.record_version(event)
    return versions.id


@pytest.mark.parametrize(
    ("run", "events", "others", "shares"),
    [
        ("", "reload", "", False),
        ("", "reload v1", "update reload", True),
        ("", "partial", "partial", True),
        ("", "partial", "reload partial", False),
        ("", "larger reload", "reload", False),
        ("", "v1", "v1", False),
        ("", "update v1", "update v1", False),
        ("run", "update v1 =a", "v1 =a", True),
        ("run", "reload v1", "v1", False),
        ("run", "reload update v2", "update v2", False),
        ("run", "partial v1", "v1", False),
        ("run", "v1 reload update v2", "reload v2", True),
        ("run", "update v1 update v2 update v1", "update v1", False),
        ("run", "update v1 update v2 update v1 update v3", "update v3", True),
        ("run", "reload v1 update v2 reload v1", "reload", True),
        ("run", "update v1", "v1", True),
        ("run", "update v1", "update v2", False),
        ("run", "v1 update", "v1", False),
        ("run", "v1 update v1", "v1", False),
        ("", "=loaded =loaded", "", True),
        ("", "=a", "=a", False),
        ("", "=a =loaded", "", False),
        ("", "=a reload =loaded", "reload", True),
        ("", "reload =a", "reload", False),
        ("", "update =a", "update =a", False),
        ("run", "update v1 =a", "update v1 =b", False),
        ("run", "update v1 =a", "update v1", False),
        ("run", "v1 =loaded", "v1 =a", False),
        ("run", "v1 =a =a", "v1 =a", True),
        ("run", "v1 =a =b", "v1 =b", False),
        ("run", "=a v1 =a", "v1 =a", True),
    ],
)
def test_engines_share_only_weights_that_are_known_to_be_equal(run: str, events: str, others: str, *, shares: bool):
    assert (after(engine(run=run), events) == after(engine(run=run), others)) == shares


def test_names_do_not_join_other_files():
    names = {"run": "run", "revision": "7"}
    assert engine(FIRST, **names).id != engine(SECOND, **names).id
    assert after(engine(FIRST, **names), "update v1") != after(engine(SECOND, **names), "update v1")


@pytest.mark.parametrize(
    ("first", "events", "shares"),
    [
        (FIRST, "", True),
        (FIRST, "reload v1", True),
        (FIRST, "partial", False),
        (FIRST, "unidentified v1", False),
        (FIRST, "unidentified reload", True),
        (None, "", False),
        (None, "v1", False),
    ],
)
def test_only_complete_files_join_parameters_with_other_checksums(first: Checkpoint | None, events: str, *, shares: bool):
    """The checksums differ with the number of ranks, but also if the weights behind a revision are replaced."""

    def id_with(checksum: str) -> str:
        versions = engine(first, run="run", revision="7")
        after(versions, events)
        versions.record_checksums({"rank 0": checksum}, loaded={"rank 0": checksum})
        return versions.id

    assert id_with("a") == id_with("a")
    assert (id_with("a") == id_with("b")) == shares


def test_the_versions_of_a_run_are_one_family():
    ours, other = engine(run="one"), engine(run="another")
    after(ours, "v1")
    after(other, "v1")
    family = ours.family
    after(ours, "update v2 update")
    assert ours.family == family != other.family


def test_versions_of_other_runs_are_unrelated():
    assert after(engine(run="one"), "v1") != after(engine(run="another"), "v1")


def test_unknown_weights_are_shared_only_under_a_revision_and_logged_once(caplog: pytest.LogCaptureFixture):
    assert engine(None, revision="7").id == engine(None, revision="7").id and not caplog.text
    unknown = engine(None)
    assert len({unknown.id, after(unknown, "=loaded"), after(unknown, "=a"), after(unknown, "update")}) == 3
    assert caplog.text.count("shares no blocks") == 1
    assert engine(None).id != engine(None).id


def test_blocks_of_replaced_weights_are_evicted_before_older_ones(tmp_path: Path):
    node = start_node(Path(os.environ["HEARTHD"]).resolve(), tmp_path / "node", host_capacity="128MiB", nvme_capacity="0")
    try:
        with AdapterClient(node.addr, deadline_ms=10_000) as client:

            def put(count: int) -> list[bytes]:
                keys = [os.urandom(32) for _ in range(count)]
                assert all(client.put_from(keys, [bytes(FILE_BYTES)] * count))
                return keys

            older, replaced, used = put(16), put(32), UsedBlocks()
            used.add(replaced)
            used.demote([client]).join()
            until(lambda: put(1) and not all(client.exists(older + replaced, is_use=False)))
            assert all(client.exists(older, is_use=False))
    finally:
        node.kill()


def test_a_slow_digest_logs_its_progress(model: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    (model / "second.bin").write_bytes(bytes(FILE_BYTES))
    read = weights._read_digest

    def read_after_the_log(path: Path, progress: weights.FileProgress) -> str:
        if path.name == "second.bin":
            until(lambda: "has read 50% of" in caplog.text)
        return read(path, progress)

    monkeypatch.setattr(weights, "_read_digest", read_after_the_log)
    monkeypatch.setattr(weights, "PROGRESS_SECONDS", 0.01)
    with caplog.at_level(logging.INFO, "hearth"):
        assert "second.bin" in identify_checkpoint(str(model)).weight_files


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_late_digest_names_only_weights_that_are_unchanged(monkeypatch: pytest.MonkeyPatch, *, is_replaced: bool):
    may_continue = Event()

    def identify() -> Checkpoint:
        assert may_continue.wait(30), "the start waits for the digest"
        return FIRST

    monkeypatch.setattr(weight_versions, "START_WAIT_SECONDS", 0)
    ours = WeightVersions(Settings("unused"), identify)
    assert not ours.poll_identity()
    if is_replaced:
        ours.record_change("a trainer has sent tensors")
    may_continue.set()
    until(ours.poll_identity)
    assert (ours.id != FIRST.weights, ours.problem is not None) == (is_replaced, is_replaced)
