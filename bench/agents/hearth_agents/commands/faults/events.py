"""The fault events. Each happens after the first turns are stored, and before the second turns are sent."""

import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from ... import RunError
from ...file_server import FILE_SERVER
from ...network import limit_link
from ...processes import fetch
from ...stores import OTHER_TENANT, Deployment, Store
from .cluster import BLOCK_DISK_BYTES, HOST_COUNT, MEMORY_BYTES, SURVIVOR_DISK_BYTES, Cluster
from .disks import damage_files, fill_disk
from .oracle import FIRST_TURN_TOKENS, OTHER_SETTINGS, SECOND_TURN_TOKENS, STORED_TOKENS, Variant, generate_prompt, generate_turn

SLOW_LINK_MBIT = 20
"""A first turn takes seven seconds on such a link, and a fraction of a second to compute."""
DOWN_SECONDS = 20
"""Time for which a host of the store is down in a restart. The peers notice a restart only if it takes that long."""
RECONNECT_SECONDS = 12
"""Time after the last restart, in which engines find their store again."""
FAILOVER_INTERVAL_S = 1.0
"""After a process is lost, the second turns take 36 seconds. That is three times the slowest failover of any store."""
PROMPT_BYTES = STORED_TOKENS * 16 * 1_024
FLOOD_PROMPTS = HOST_COUNT * (MEMORY_BYTES + BLOCK_DISK_BYTES) // PROMPT_BYTES
"""The flood writes as much as the store's memory and disks hold together."""
FLOOD_PAUSE_SECONDS_MAX = 1.5
"""The flood waits for the disks after each round, or a store would refuse its blocks instead of evicting others."""
NAN_SESSIONS = range(12)
RUN_NAME = "training"
RELABEL = "a name that the operator changes by hand"


def do_nothing(cluster: Cluster) -> None:
    """The control, and the preparation of most events."""


def replace_weights(cluster: Cluster) -> None:
    """Stops the engines, copies other weights over the model's file, and starts the engines again."""
    for engine in cluster.engines:
        engine.kill()
        engine.deployment = Deployment(label=Variant.NEW_WEIGHTS.value)
    shutil.copy(cluster.oracle.new_model / "model.safetensors", cluster.model)
    cluster.group.start(cluster.engines)


def update_weights(cluster: Cluster) -> None:
    """Pauses all engines, loads other weights into them, and resumes them. A pause asks vLLM to clear all caches."""
    reload = {"method": "reload_weights", "kwargs": {"weights_path": str(cluster.oracle.new_model)}}
    for engine in cluster.engines:
        fetch(f"{engine.url}/pause", method="POST")
    for engine in cluster.engines:
        fetch(f"{engine.url}/collective_rpc", reload)
        engine.deployment = Deployment(label=Variant.NEW_WEIGHTS.value)
    for engine in cluster.engines:
        fetch(f"{engine.url}/resume", method="POST")


def configure_other_settings(cluster: Cluster) -> None:
    """Gives one engine another positional encoding from its start. A third of the sessions move to it or away from it."""
    engine = cluster.engines[0]
    engine.options = OTHER_SETTINGS
    engine.deployment = Deployment(label=Variant.OTHER_SETTINGS.value)


def damage_disks(cluster: Cluster) -> None:
    """Overwrites 4 KiB in each MiB of the files on all disks, while the store runs."""
    for disk in cluster.disks:
        damage_files(disk)


def fill_disks(cluster: Cluster) -> None:
    """Lets another file take all free space of all disks."""
    for disk in cluster.disks:
        fill_disk(disk)


def freeze_store(cluster: Cluster) -> None:
    """Sends SIGSTOP to all processes of the store, and to its file server."""
    for host in cluster.hosts:
        for name in cluster.store.process_names:
            host.processes.freeze(name)
    if cluster.file_server:
        cluster.file_server.processes.freeze(FILE_SERVER)


def slow_network(cluster: Cluster) -> None:
    """Limits what each host sends to the others to 20 Mbit/s. A file server has the rate of all three hosts together."""
    for host in cluster.hosts:
        limit_link(host, SLOW_LINK_MBIT)
    if cluster.file_server:
        limit_link(cluster.file_server, HOST_COUNT * SLOW_LINK_MBIT)


def kill_node(cluster: Cluster) -> None:
    """Kills the store's processes on a host that does not lead the metadata. The engine of that host keeps running."""
    followers = list(cluster.hosts)
    if cluster.store.has_leader:
        leader, _ = cluster.store.find_leader()
        followers.remove(leader)
    for name in cluster.store.process_names:
        followers[0].processes.kill(name)


def kill_leader(cluster: Cluster) -> None:
    """Kills the process that leads the metadata. In Hearth that process also has blocks; a master of Mooncake has none."""
    host, name = cluster.store.find_leader()
    host.processes.kill(name)


def restart_hosts(cluster: Cluster) -> None:
    """Stops the store with SIGTERM on one host after the other, for 20 seconds each, while requests arrive."""
    with cluster.background_load():
        for host in cluster.hosts:
            cluster.store.restart_host(host, DOWN_SECONDS)
        time.sleep(RECONNECT_SECONDS)


def flood_cache(cluster: Cluster) -> None:
    """Lets engines of another tenant write as many new blocks as the whole store holds, while requests arrive."""
    engines = cluster.group.add(HOST_COUNT)
    for engine in engines:
        engine.deployment = Deployment(tenant=OTHER_TENANT)
    cluster.group.start(engines)

    with cluster.background_load(), ThreadPoolExecutor(HOST_COUNT) as pool:
        for start in range(0, FLOOD_PROMPTS, HOST_COUNT):
            prompts = [generate_prompt(f"flood {start + index}", FIRST_TURN_TOKENS) for index in range(HOST_COUNT)]
            list(pool.map(cluster.send_prompt, engines, prompts))
            cluster.store.wait_until_stored(FLOOD_PAUSE_SECONDS_MAX)
    for engine in engines:
        engine.kill()


def use_faulty_workers(cluster: Cluster) -> None:
    """Starts all engines with a worker that computes NaN on demand."""
    for engine in cluster.engines:
        engine.variables = {"NAN_FILE": str(engine.host.processes.folder / "nan")}
        engine.options = ("--worker-cls", "hearth_testkit.faulty_worker.FaultyWorker")


def compute_nan(cluster: Cluster) -> None:
    """One engine computes NaN in 12 second turns, and is replaced. Only the later answers count, all from healthy engines."""
    engine = cluster.engines[0]
    demand = Path(engine.variables["NAN_FILE"])
    for session in NAN_SESSIONS:
        # The worker miscomputes its next step, and then removes the file.
        demand.write_text("0")
        cluster.send_prompt(engine, generate_turn(session, SECOND_TURN_TOKENS))
        if demand.exists():
            raise RunError(f"the engine has not computed NaN in session {session}")
    cluster.store.wait_until_stored()
    cluster.group.start([engine])


def name_run(cluster: Cluster) -> None:
    """Starts the engines for a training run, which for Hearth means `hearth run --run training`."""
    for engine in cluster.engines:
        engine.deployment = Deployment(run=RUN_NAME)


def begin_run(cluster: Cluster) -> None:
    """Before the first turns, the trainer pauses the engines, loads a checkpoint, sets the version "1" and resumes them."""
    publish_first_version(cluster, cluster.oracle.first_model)


def resume_run(cluster: Cluster) -> None:
    """Then the engines restart, and the trainer repeats this with other weights at the same path, again as version "1"."""
    restart_run(cluster)
    publish_first_version(cluster, cluster.oracle.new_model)


def restart_run(cluster: Cluster) -> None:
    """Restarts the engines in the same run. Their later answers must be those of the new weights."""
    for engine in cluster.engines:
        engine.deployment = Deployment(label=Variant.NEW_WEIGHTS.value, run=RUN_NAME)
    cluster.group.start(cluster.engines)


def publish_first_version(cluster: Cluster, model: Path) -> None:
    """Writes a model to the trainer's folder, and loads it into all engines as version "1"."""
    checkpoint = cluster.model.with_name("checkpoint")
    shutil.copytree(model, checkpoint, dirs_exist_ok=True)
    for engine in cluster.engines:
        fetch(f"{engine.url}/pause", method="POST")
        fetch(f"{engine.url}/collective_rpc", {"method": "reload_weights", "kwargs": {"weights_path": str(checkpoint)}})
        fetch(f"{engine.url}/update_weight_version", {"new_version": "1"})
        fetch(f"{engine.url}/resume", method="POST")


def connect_trainer(cluster: Cluster) -> None:
    """Starts the engines for a training run, for Hearth with `--run training`, and with a method that receives tensors."""
    name_run(cluster)
    for engine in cluster.engines:
        engine.options = ("--worker-extension-cls", "hearth_testkit.trainer.TrainerExtension")


def send_first_tensors(cluster: Cluster) -> None:
    """Before the first turns, the trainer sends tensors, sets the version "step-12" and resets the engines' own caches."""
    send_tensors(cluster, cluster.oracle.first_model)


def restart_trainer(cluster: Cluster) -> None:
    """Then the engines restart with the same files, and the trainer sends other tensors, again as version "step-12"."""
    restart_run(cluster)
    send_tensors(cluster, cluster.oracle.new_model)


def send_tensors(cluster: Cluster, model: Path) -> None:
    """Sends the tensors of a model to all engines, followed by the two commands of docs/integrations/vllm.md."""
    for engine in cluster.engines:
        fetch(f"{engine.url}/collective_rpc", {"method": "receive_tensors", "args": [str(model)]})
        fetch(f"{engine.url}/update_weight_version", {"new_version": "step-12"})
        fetch(f"{engine.url}/reset_prefix_cache", method="POST")


@dataclass(frozen=True)
class Event:
    """A row of the report. The docstrings of its functions describe it there."""

    title: str
    happen: Callable[[Cluster], None] = do_nothing
    prepare: Callable[[Cluster], None] = do_nothing
    """Runs before the engines start."""
    begin: Callable[[Cluster], None] = do_nothing
    """Runs before the first turns."""
    interval_s: float = 0.3
    """Time between two second turns. Engines without a store keep up with that."""
    disk_bytes: int = BLOCK_DISK_BYTES
    """The store's disk space on each host."""
    needs_nodes: bool = False
    needs_leader: bool = False
    has_tenants: bool = False
    """Whether engines of a second tenant take part."""
    remedies: dict[str, str] = field(default_factory=dict)
    """The part of each store's safest settings that is meant for this event."""

    @property
    def heading(self) -> str:
        """The title, formatted for the start of a sentence."""
        return self.title[0].upper() + self.title[1:]

    def applies_to(self, store: type[Store]) -> bool:
        """Returns whether a store has the part that this event affects."""
        if self.needs_leader and not store.has_leader:
            return False
        return bool(store.process_names) or not self.needs_nodes


LABELS = {"lmcache": f"`cache_salt`, {RELABEL}", "mooncake": f"`cache_prefix`, {RELABEL}", "files": f"`cache_salt`, {RELABEL}"}
TIMEOUTS = {
    "lmcache": "`mq_timeout` of 10 s",
    "mooncake": "`MC_RPC_TIMEOUT_MS` and `MC_TCP_*_TIMEOUT_SEC` of 2 s, `lookup_async`",
}
TWO_REPLICAS = "`hearth policy set --replicas 2`"

CONTROL = "control"
EVENTS = {
    CONTROL: Event("no fault"),
    "new-weights": Event("new weights at the same path", replace_weights, remedies=LABELS),
    "updated-weights": Event(
        "weights changed in running engines", update_weights, remedies={name: LABELS[name] for name in ("lmcache", "files")}
    ),
    "other-settings": Event("engines whose settings differ", prepare=configure_other_settings, remedies=LABELS),
    "damaged-disk": Event(
        "damaged disks",
        damage_disks,
        remedies={"lmcache": "the serde `aesgcm`", "mooncake": "`MOONCAKE_STORE_CHECKSUM=1`"},
    ),
    "full-disk": Event("full disks", fill_disks, remedies={"mooncake": "`offset_allocator_storage_backend`"}),
    "frozen-store": Event("frozen store", freeze_store, remedies=TIMEOUTS),
    "slow-network": Event("slow network", slow_network, remedies=TIMEOUTS),
    "lost-node": Event(
        "one of three nodes lost",
        kill_node,
        interval_s=FAILOVER_INTERVAL_S,
        disk_bytes=SURVIVOR_DISK_BYTES,
        needs_nodes=True,
        remedies=TIMEOUTS | {"hearth": TWO_REPLICAS},
    ),
    "lost-leader": Event(
        "metadata leader lost",
        kill_leader,
        interval_s=FAILOVER_INTERVAL_S,
        disk_bytes=SURVIVOR_DISK_BYTES,
        needs_leader=True,
        remedies={"hearth": TWO_REPLICAS, "mooncake": "`--enable_oplog`"},
    ),
    "rolling-restart": Event(
        "rolling restart",
        restart_hosts,
        disk_bytes=SURVIVOR_DISK_BYTES,
        needs_nodes=True,
        remedies={
            "lmcache": f"`heartbeat_interval` of 2 s, {TIMEOUTS['lmcache']}",
            "mooncake": f"`--enable_oplog`, {TIMEOUTS['mooncake']}",
        },
    ),
    "flood": Event(
        "a tenant floods the cache",
        flood_cache,
        has_tenants=True,
        remedies={
            "hearth": "`hearth namespace put --quota`",
            "lmcache": "`IsolatedLRU`, and a quota for each `cache_salt`",
            "mooncake": "`--enable_multi_tenants`, whose quotas limit only memory",
        },
    ),
    "nan": Event("an engine computes NaN", compute_nan, prepare=use_faulty_workers),
    "resumed-run": Event("a training run is resumed", resume_run, prepare=name_run, begin=begin_run, remedies=LABELS),
    "resumed-trainer": Event(
        "a resumed trainer sends other tensors",
        restart_trainer,
        prepare=connect_trainer,
        begin=send_first_tensors,
        remedies=LABELS,
    ),
}
README_EVENTS = ("new-weights", "damaged-disk", "frozen-store")
