"""Identification of checkpoints and LoRA adapters by all their bytes, independent of names and paths.

Each file's digest is cached on disk, so only the first start on a host reads a checkpoint. This module leaves weight changes
in a running engine to `weight_versions`.
"""

import fcntl
import hashlib
import json
import logging
import os
import re
import stat
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple, TypeVar

log = logging.getLogger("hearth")

Result = TypeVar("Result")

WEIGHT_FILES = "*.safetensors", "*.bin", "*.gguf", "*.pt", "*.pth", "*.ckpt", "*.index.json"
"""The files that an engine reads again when it reloads its weights."""
HARMLESS_FILES = (
    # Documentation, and the metadata of tools.
    *(".*", "*.md", "LICENSE*", "NOTICE*", "*.png", "*.jpg", "*.pdf", "*.log", "*.lock"),
    # These files determine the tokens, which are part of every key.
    *("tokenizer*", "vocab.*", "merges.txt", "*_tokens*.json", "chat_template*", "generation_config.json"),
    # Trainers write these next to the weights.
    *("optimizer.bin", "optimizer.pt", "rng_state*", "scaler.pt", "scheduler.pt", "train*.json", "training_args.bin"),
    # Weight copies for other frameworks.
    *("*.h5", "*.msgpack", "*.tflite", "*.ot"),
)
"""Checkpoint files that do not affect block bytes. All other files are part of the checkpoint id."""
HARMLESS_FOLDERS = ".*", "__pycache__", "checkpoint-*", "global_step*", "metal", "onnx", "original", "runs"
"""Checkpoint subdirectories that an engine does not read: other checkpoints, logs, and copies for other frameworks."""
FILE_KEYS = {"_name_or_path", "_commit_hash", "transformers_version"}
"""Keys of a model's configuration that describe its file and not the model."""
FILES_MAX = 16_384
"""Maximum files per checkpoint. A larger directory cannot be a single model's directory."""
THREADS_MAX = 16
"""Limit of files that are read at the same time. One thread hashes 1 to 2 GB/s."""
READ_BYTES = 16 << 20
"""Size of one read. After each read, the thread waits for the GIL, which a serving engine usually holds."""
PROGRESS_SECONDS = 10
"""Interval at which the progress of the digests is logged."""
SETTLED_NS = 2_000_000_000
"""The digest of a younger file is not remembered, because a further write may leave its timestamps unchanged."""
HEADER_BYTES_MAX = 100 << 20
"""Maximum safetensors header size, as in that library."""
MODELSCOPE_VARIABLES = "VLLM_USE_MODELSCOPE", "SGLANG_USE_MODELSCOPE"
"""With these environment variables, an engine downloads models and adapters from ModelScope instead of Hugging Face."""
SHA256 = re.compile("[0-9a-f]{64}")


class UnknownWeightsError(Exception):
    """A checkpoint's content cannot be determined. The message gives the reason, and never contains a URL."""


class ChangedWeightsError(UnknownWeightsError):
    """A checkpoint's files changed while an engine was reading them."""

    def __init__(self) -> None:
        super().__init__("its files have changed since the engine started to read them")


@dataclass(frozen=True)
class Checkpoint:
    """The identity of a saved model's files."""

    weights: str
    """Digest of the files with tensors."""
    other_files: str
    """Digest of the files that an engine reads only at its start, such as configurations and code."""
    tensors: frozenset[str] = frozenset()
    """The names of the tensors in safetensors files."""
    weight_files: frozenset[str] = frozenset()
    """The relative names of the files with tensors."""


class LocalCheckpoint(NamedTuple):
    """A checkpoint's location on this host."""

    root: Path
    """A local model's directory or file, or a model snapshot in the Hugging Face cache."""
    ref: Path | None = None
    """The file that has selected the snapshot, if any."""


@dataclass
class FileProgress:
    """Progress in hashing one file."""

    size_bytes: int
    done_bytes: int = 0


def identify_checkpoint(
    model: str, revision: str | None = None, download_dir: str | None = None, *, read_since_ns: int | None = None
) -> Checkpoint:
    """Returns the identity of the checkpoint that an engine has loaded. Blocks while it reads files that it does not know.

    Args:
        model: A directory, a file, or a downloaded Hugging Face model's name.
        revision: The Hugging Face model revision.
        download_dir: The engine's download directory.
        read_since_ns: The `time.time_ns()` at which the engine started reading the checkpoint.

    Raises:
        UnknownWeightsError: The checkpoint is not on this host, cannot be read, or has changed since `read_since_ns`.
    """
    try:
        local = _find_checkpoint(model, revision, download_dir)
        if local.root.is_file():
            # A single file's name is not part of its identity.
            files = {"": local.root}
            weight_files = files
        else:
            files = dict(_files_below(local.root))
            weight_files = {name: path for name, path in files.items() if _matches(name, WEIGHT_FILES)}
        if not weight_files:
            raise UnknownWeightsError("its directory has no weight files")

        digests = _digest_files(files)
        tensors: set[str] = set()
        for path in weight_files.values():
            tensors.update(_tensor_names(path))

        # Checked last, so that a change during the hashing is noticed too. Downloads from the hub are left out, because the
        # engine itself writes them after its start.
        checked_paths = [path for path in weight_files.values() if not _is_hub_download(path)]
        if read_since_ns is not None and _has_changed(local, checked_paths, read_since_ns):
            raise ChangedWeightsError
    except OSError as error:
        raise UnknownWeightsError(f"a file cannot be read: {error.strerror}") from error

    weight_digests = {name: digests[name] for name in weight_files}
    other_digests = {name: digest for name, digest in digests.items() if name not in weight_files}
    return Checkpoint(digest_of(weight_digests), digest_of(other_digests), frozenset(tensors), frozenset(weight_files))


def adapter_id(path: str) -> str | None:
    """Returns a hex digest of the LoRA adapter files at a path; `None` if they are unknown."""
    try:
        adapter = identify_checkpoint(path)
    except UnknownWeightsError:
        return None
    return digest_of([adapter.weights, adapter.other_files])


def run_in_background(function: Callable[[], Result]) -> Future[Result]:
    """Calls a function on a new thread. Unlike executor threads, that thread does not delay process exit."""
    future: Future[Result] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    Thread(target=run, name="hearth-digests", daemon=True).start()
    return future


def digest_of(value: object) -> str:
    """Returns a 128-bit hex digest of a JSON-serializable value."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]


def without_file_keys(config: Any) -> Any:
    """Returns a model's configuration without the keys that depend on where and by which tool it was saved."""
    if not isinstance(config, dict):
        return config
    return {key: without_file_keys(value) for key, value in config.items() if key not in FILE_KEYS}


def _find_checkpoint(model: str, revision: str | None, download_dir: str | None) -> LocalCheckpoint:
    """Locates a local model, or a model in the Hugging Face cache."""
    path = Path(os.path.expanduser(model)).absolute()
    if os.path.exists(path):
        return LocalCheckpoint(path)

    # A model of Hugging Face with the same name may have other weights.
    if _uses_modelscope():
        raise UnknownWeightsError("it is named on ModelScope; download it first, and give the engine its directory")

    # The engine may have resolved the revision on the hub.
    revision = str(getattr(revision, "resolved", None) or revision or "main")
    for cache in _hub_caches(download_dir):
        folder = Path(cache, "models--" + model.replace("/", "--"))
        ref = folder / "refs" / revision
        if ref.is_file():
            # The revision is a branch or a tag, whose file has the commit.
            snapshot = LocalCheckpoint(folder / "snapshots" / ref.read_text().strip(), ref)
        else:
            snapshot = LocalCheckpoint(folder / "snapshots" / revision)
        if snapshot.root.is_dir():
            return snapshot
    raise UnknownWeightsError("its files are not on this host")


def _uses_modelscope() -> bool:
    values = (os.environ.get(name, "").strip().lower() for name in MODELSCOPE_VARIABLES)
    return any(value in ("1", "true") for value in values)


def _hub_caches(download_dir: str | None) -> Iterator[str]:
    """Yields the directories to which an engine may have downloaded a Hugging Face model: `download_dir`, then the default
    cache.
    """
    if download_dir:
        yield download_dir
    with suppress(ImportError):
        from huggingface_hub.constants import HF_HUB_CACHE

        yield HF_HUB_CACHE


def _files_below(root: Path) -> Iterator[tuple[str, Path]]:
    """Returns the checkpoint files that may affect blocks, with their relative names."""
    folders = [root]
    entry_count = 0
    while folders:
        for path in folders.pop().iterdir():
            entry_count += 1
            # This limit also breaks symlink cycles.
            if entry_count > FILES_MAX:
                raise UnknownWeightsError(f"its directory has more than {FILES_MAX} files")
            if path.is_dir() and not _matches(path.name, HARMLESS_FOLDERS):
                folders.append(path)
            elif path.is_file() and not _matches(path.name, HARMLESS_FILES):
                yield str(path.relative_to(root)), path


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _is_hub_download(path: Path) -> bool:
    """Returns whether the Hugging Face client has written a file. An engine may download such files after its start."""
    if _hub_digest(path):
        return True
    # An engine downloads the index with the weights, and the hub does not name small files by their SHA-256.
    return path.suffix == ".json" and _find_link_to_blob(path) is not None


def _find_link_to_blob(path: Path) -> Path | None:
    """Follows the links from an existing file, and returns the first one that leads into a `blobs` directory, if any.

    The Hugging Face client creates such a link for each file in a snapshot. The blob may be a link too, to a file with
    another name that several models share. `Path.resolve` would therefore skip the name with the SHA-256.
    """
    # The links form no cycle, because the file exists.
    while path.is_symlink():
        target = path.parent / path.readlink()
        if target.parent.name == "blobs":
            return path
        path = target
    return None


def _has_changed(local: LocalCheckpoint, files: list[Path], since_ns: int) -> bool:
    """Returns whether the engine may have read other weights than those that are now in `files`.

    That is the case if one of the files, or a directory or link that leads to it, has changed after `since_ns`, the time at
    which the engine started reading.
    """
    route: set[Path] = set()
    for path in [*files, local.root]:
        route.update(_route_to(path))
    return _is_swapped(local, since_ns) or any(_is_replaced(part, since_ns) for part in route)


def _route_to(path: Path) -> Iterator[Path]:
    """Yields a path and all its parent directories. For each symbolic link among them, it also yields the route to the
    target.
    """
    for part in (path, *path.parents):
        yield part
        if part.is_symlink():
            yield from _route_to(part.parent / part.readlink())


def _is_swapped(local: LocalCheckpoint, since_ns: int) -> bool:
    """Returns whether a checkpoint name may have referred to another directory at some time after `since_ns`.

    A Hugging Face branch may have moved to another snapshot, and a local directory may have been renamed into place.
    """
    root = local.root.resolve()
    is_snapshot = root.parent.name == "snapshots" and root.parent.parent.name.startswith("models--")
    if is_snapshot:
        # Without a reference, the revision is a commit, which always names the same snapshot.
        if local.ref is None or local.ref.stat().st_ctime_ns <= since_ns:
            return False
        # The first download of a model writes the reference too. With a single snapshot, it cannot have named another one.
        snapshot_count = len(list(root.parent.iterdir()))
        return snapshot_count > 1
    # `_is_replaced` misses a renamed directory in which a file was created afterwards. A rename changes both the directory's
    # ctime and its parent's mtime, so these two times are checked here.
    return min(root.stat().st_ctime_ns, root.parent.stat().st_mtime_ns) > since_ns


def _is_replaced(path: Path, since_ns: int) -> bool:
    """Returns whether a file, a link or a directory was changed or moved to its path after `since_ns`.

    The test uses the status change time (ctime), because processes cannot set that time.
    """
    status = path.lstat()
    if stat.S_ISDIR(status.st_mode):
        # A new entry, such as a log, is harmless and sets both ctime and mtime. Moving the directory sets only ctime.
        has_new_status = status.st_ctime_ns > max(since_ns, status.st_mtime_ns)
        # So does the first write below a directory in a container image, but only a move also changes the parent's entries.
        return has_new_status and path.parent.stat().st_mtime_ns > since_ns
    changed_at_ns = status.st_ctime_ns
    if path.is_file():
        # For a link, `lstat` describes the link and `stat` the file that it leads to.
        changed_at_ns = max(changed_at_ns, path.stat().st_ctime_ns)
    return changed_at_ns > since_ns


def _digest_files(files: dict[str, Path]) -> dict[str, str]:
    """Returns the digest of each file by its name, and logs the progress while that takes long."""
    progress = {name: FileProgress(path.stat().st_size) for name, path in files.items()}
    # Each name is taken by one thread.
    remaining_names = iter(list(files))
    digests = {}

    def digest_remaining() -> None:
        for name in remaining_names:
            digests[name] = _file_digest(files[name], progress[name])
            progress[name].done_bytes = progress[name].size_bytes

    readers = [run_in_background(digest_remaining) for _ in range(min(THREADS_MAX, len(files)))]
    total_bytes = sum(file.size_bytes for file in progress.values())
    while wait(readers, PROGRESS_SECONDS).not_done:
        done_bytes = sum(file.done_bytes for file in progress.values())
        log.info(
            "Hearth has read %d%% of %.1f GB to identify the weights", 100 * done_bytes // max(1, total_bytes), total_bytes / 1e9
        )
    for reader in readers:
        # This raises the error of a thread.
        reader.result()
    return digests


def _file_digest(path: Path, progress: FileProgress) -> str:
    """Returns one checkpoint file's digest, which is usually its SHA-256.

    For `config.json` it is a digest of the content without `FILE_KEYS`, so that copies of a model have the same digest.
    """
    if path.name == "config.json":
        # A file that is not valid JSON is digested like any other.
        with suppress(ValueError):
            return digest_of(without_file_keys(json.loads(path.read_bytes())))
    return _hub_digest(path) or _remembered_digest(path, progress)


def _hub_digest(path: Path) -> str | None:
    """Returns the SHA-256 of a file that the Hugging Face client has downloaded, without reading it; `None` for other files.

    That client stores a large file as `blobs/SHA256`, and then creates a link to it. A file that is newer than its link has been
    edited since, so the result is `None` for it too.
    """
    link = _find_link_to_blob(path)
    if link is None:
        return None
    blob_name = link.readlink().name
    is_edited = link.stat().st_mtime_ns > link.lstat().st_mtime_ns
    if is_edited or not SHA256.fullmatch(blob_name):
        return None
    return blob_name


def _remembered_digest(path: Path, progress: FileProgress) -> str:
    """Returns a file's SHA-256, from a record in the user's cache directory if the file has not changed since.

    Otherwise this reads the whole file and updates the record, so that the next engine start is fast.
    """
    folder = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "hearth", "weight-digests")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        record_path = folder / digest_of(str(path.resolve()))
        record = record_path.open("a+b", buffering=0)
    except OSError:
        # The cache directory may be read-only, as in some containers. Every start then reads the file.
        return _read_digest(path, progress)
    with record:
        # The other processes of an engine wait here while the first one reads the file.
        with suppress(OSError):
            fcntl.flock(record, fcntl.LOCK_EX)
        status = path.stat()
        version = f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"
        record.seek(0)
        recorded_version, _, digest = record.read().decode(errors="replace").rpartition(" ")
        if recorded_version == version and SHA256.fullmatch(digest):
            return digest

        # A further write to a very young file may leave its times unchanged, and the record would then be wrong for ever.
        is_settled = time.time_ns() - status.st_ctime_ns > SETTLED_NS
        digest = _read_digest(path, progress)
        if is_settled:
            with suppress(OSError):
                record.truncate(0)
                record.write(f"{version} {digest}".encode())
        return digest


def _read_digest(path: Path, progress: FileProgress) -> str:
    digest = hashlib.sha256()
    with path.open("rb", buffering=0) as file:
        while content := file.read(READ_BYTES):
            digest.update(content)
            progress.done_bytes += len(content)
    return digest.hexdigest()


def _tensor_names(path: Path) -> list[str]:
    """Returns the tensor names in a file; none if it is not a safetensors file.

    *Source*: section "Format" of the safetensors documentation: the JSON header length, the header, and the tensors.
    """
    # A malformed header yields no names. The digest still identifies the file.
    with path.open("rb") as file, suppress(TypeError, ValueError):
        header_bytes = int.from_bytes(file.read(8), "little")
        if path.suffix == ".safetensors" and header_bytes <= HEADER_BYTES_MAX:
            header = json.loads(file.read(header_bytes))
            return [name for name in header if name != "__metadata__"]
    return []
