"""One run's hosts, store and engines, and the requests that they serve."""

import shutil
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from http.client import HTTPException
from itertools import cycle
from pathlib import Path

from ...engines import Engine, EngineGroup
from ...file_server import share_folder
from ...network import Host, Network, Site
from ...stores import MIB, Store, StoreSettings
from .disks import mount_disk
from .oracle import (
    ANSWER_TOKENS,
    CACHE_TOKENS,
    CONTEXT_TOKENS,
    FIRST_TURN_TOKENS,
    SECOND_TURN_TOKENS,
    SESSION_COUNT,
    Oracle,
    Variant,
    complete,
    generate_turn,
)

HOST_COUNT = 3
MEMORY_BYTES = 128 * MIB
"""The store's memory on each host. The first turns need half as much again, so some are only on disk."""
BLOCK_DISK_BYTES = 640 * MIB
"""The store's disk space on each host, which is enough for two copies of all turns."""
SURVIVOR_DISK_BYTES = 832 * MIB
"""The store's disk space in events that remove a host. The other two then have enough for two copies of all turns."""
SPARE_DISK_BYTES = 512 * MIB
"""Further space in a host's file system, for metadata and for what a store leaves free."""
REQUEST_SECONDS_MAX = 60
"""A request fails after this time, as it does behind nginx with its defaults."""
BACKGROUND_SESSIONS = range(SESSION_COUNT - 12, SESSION_COUNT)
"""The sessions that repeat their second turn during a long event."""
BACKGROUND_INTERVAL_S = 1.0


@dataclass(frozen=True)
class Reply:
    """The result of a second turn."""

    request_id: str
    session: int
    engine: Engine
    duration_s: float
    error: str = ""
    """Why the request has failed, if it has."""
    is_wrong: bool = False

    def count_cached_tokens(self) -> int:
        """Returns how many prompt tokens the model did not compute."""
        steps = self.engine.read_computed_tokens()
        computed_tokens = sum(count for engine_id, count in steps.items() if self.request_id in engine_id)
        # An engine without a store has no meter, and its prefix cache has evicted the first turn.
        if self.error or computed_tokens == 0:
            return 0
        return max(0, SECOND_TURN_TOKENS + ANSWER_TOKENS - 1 - computed_tokens)


class Cluster:
    """Three hosts with an engine and a disk each. The `label` of an engine's deployment is the name of its `Variant`."""

    def __init__(
        self, cleanup: ExitStack, store_class: type[Store], settings: StoreSettings, oracle: Oracle, log_folder: Path
    ) -> None:
        """Creates the hosts, on which nothing runs yet. `cleanup` saves the logs of their processes, and removes them."""
        self.oracle = oracle
        self.network = Network(cleanup)
        self.hosts = [self.network.add_host() for _ in range(HOST_COUNT)]
        file_system_bytes = settings.disk_bytes + SPARE_DISK_BYTES
        self.file_server: Host | None = None
        if store_class.uses_shared_folder:
            self.file_server = self.network.add_host()
            mount_disk(self.file_server, HOST_COUNT * file_system_bytes)
            share_folder(cleanup, self.file_server, self.hosts)
            # The benchmark counts the files without the network.
            self.network.clients.shared_folder = self.file_server.shared_folder
        else:
            for host in self.hosts:
                mount_disk(host, file_system_bytes)
        cleanup.callback(self._save_logs, log_folder)

        self.store = store_class(Site(self.hosts, self.network.clients), settings)
        self.model = self.network.clients.disk / "model"
        shutil.copytree(oracle.first_model, self.model)
        self.group = EngineGroup(self.store, str(self.model), CACHE_TOKENS, CONTEXT_TOKENS, has_meters=True)
        self.engines = self.group.add(HOST_COUNT)
        self.background_replies: list[Reply] = []

    @property
    def disks(self) -> list[Path]:
        """The file systems that have the store's files."""
        if self.file_server:
            return [self.file_server.disk]
        return [host.disk for host in self.hosts]

    def store_first_turns(self) -> None:
        """Lets each engine compute the first turns of its sessions. The store has time to write each round to disk."""
        with ThreadPoolExecutor(HOST_COUNT) as pool:
            for start in range(0, SESSION_COUNT, HOST_COUNT):
                sessions = range(start, start + HOST_COUNT)
                prompts = [generate_turn(session, FIRST_TURN_TOKENS) for session in sessions]
                list(pool.map(self.send_prompt, self.engines, prompts))
                self.store.wait_until_stored()

    def send_prompt(self, engine: Engine, prompt: list[int]) -> None:
        """Lets an engine compute a prompt. Raises `OSError` if the request fails."""
        fields = self.store.request_fields(engine.deployment) | {"max_tokens": 1}
        complete(engine, prompt, REQUEST_SECONDS_MAX, fields)

    def send_second_turns(self, sessions: Sequence[int], interval_s: float) -> list[Reply]:
        """Sends a request after each interval, whether or not the earlier ones have finished."""
        with ThreadPoolExecutor(len(sessions)) as pool:
            requests = []
            for session in sessions:
                requests.append(pool.submit(self._send_second_turn, session))
                time.sleep(interval_s)
            return [request.result() for request in requests]

    @contextmanager
    def background_load(self) -> Iterator[None]:
        """Sends the second turns of `BACKGROUND_SESSIONS` repeatedly during a `with` block."""
        has_ended = threading.Event()
        requests = []

        def send_requests() -> None:
            for session in cycle(BACKGROUND_SESSIONS):
                requests.append(pool.submit(self._send_second_turn, session))
                if has_ended.wait(BACKGROUND_INTERVAL_S):
                    return

        with ThreadPoolExecutor(2 + int(REQUEST_SECONDS_MAX / BACKGROUND_INTERVAL_S)) as pool:
            sender = pool.submit(send_requests)
            try:
                yield
            finally:
                has_ended.set()
                sender.result()
        self.background_replies += [request.result() for request in requests]

    def _send_second_turn(self, session: int) -> Reply:
        """Half of the sessions return to the engine of their first turn, and the others go to the next host."""
        round_index, first_host_index = divmod(session, HOST_COUNT)
        engine = self.engines[(first_host_index + round_index % 2) % HOST_COUNT]
        request_id = uuid.uuid4().hex
        fields = self.store.request_fields(engine.deployment) | {"request_id": request_id}

        began = time.monotonic()
        try:
            completion = complete(engine, generate_turn(session, SECOND_TURN_TOKENS), REQUEST_SECONDS_MAX, fields)
        except (OSError, HTTPException) as error:
            return Reply(request_id, session, engine, time.monotonic() - began, error=str(error) or repr(error))
        is_right = self.oracle.is_right(Variant(engine.deployment.label), session, completion["token_ids"])
        return Reply(request_id, session, engine, time.monotonic() - began, is_wrong=not is_right)

    def _save_logs(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for host in [*self.hosts, self.network.clients]:
            for path in host.processes.folder.glob("*.log"):
                shutil.copy(path, folder / f"{host.address}-{path.name}")
