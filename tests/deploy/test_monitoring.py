"""Prometheus scrapes real nodes and a gateway under load. Every panel shows data, and every alert fires during a real
fault and clears after it. The rules are those of deploy/alerts.yml, with shorter times."""

import fcntl
import json
import math
import os
import re
import resource
import shutil
import signal
import ssl
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import yaml

import hearth
from hearth.client import AdapterClient
from hearth_testkit import Node, free_port, running_cluster, until
from hearth_testkit.kv_events import EventPublisher

ROOT = Path(__file__).resolve().parents[2]
ALERTS = ROOT / "deploy/alerts.yml"
RULES = [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]
DASHBOARDS = sorted((ROOT / "deploy/grafana").glob("*.json"))
WAIT_SECONDS_MAX = 90
MIB = 1 << 20
BLOCK = os.urandom(64 << 10)
# The model of the example `scripted_engine`, and tokens in a block.
MODEL, BLOCK_TOKENS = "scripted", 16
# Names of the alerts that a test provokes.
PROVOKED: set[str] = set()


def call(url: str, body: object = None, context: ssl.SSLContext | None = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"})
    with urllib.request.urlopen(request, timeout=WAIT_SECONDS_MAX, context=context) as answer:
        return answer.read().decode()


def new_keys(number: int) -> list[bytes]:
    return [os.urandom(32) for _ in range(number)]


@contextmanager
def running(*command: object, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("ab") as output:
        process = subprocess.Popen([str(word) for word in command], stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextmanager
def repeating(work: Callable[[], object], pause_s: float = 0.1) -> Iterator[None]:
    """Repeats `work` in a thread. Its requests may fail, because the tests cause faults."""
    stop = threading.Event()

    def run() -> None:
        while not stop.wait(pause_s):
            with suppress(OSError):
                work()

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(run)
        try:
            yield
        finally:
            stop.set()
        done.result()


@contextmanager
def paused(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Deployment:
    """Three Prometheus jobs with nodes, a gateway with its engine, and the load on them.

    `hearth` is a cluster of three. Faults that concern one node happen in clusters of one, where the place of a block is
    certain: `hearth-disk` has a disk that fails, and `hearth-tls` has certificates and no disk.
    """

    def __init__(self, binaries: Path, folder: Path, stack: ExitStack) -> None:
        self.binaries, self.folder, self.stack = binaries, folder, stack
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("HEARTH_ROUTER_MEMORY", "1MiB")
            environment.setenv("HEARTH_REPAIR_GRACE_MS", "5000")
            self.nodes = stack.enter_context(
                running_cluster(3, binaries / "hearthd", folder, host_capacity="128MiB", nvme_capacity="256MiB")
            )
        self.hearth("policy", "set", "--replicas", "2")
        self.hearth("namespace", "put", "default", "--pin-quota", "1GiB")
        self.client = stack.enter_context(hearth.Client(self.nodes[0].addr, deadline_ms=10_000))
        self.start_single_nodes()
        self.start_gateway()
        self.start_prometheus()
        self.prompt = new_keys(8)
        assert all(self.client.put_from(self.prompt, [BLOCK] * 8, durable=True))
        stack.enter_context(repeating(self.load_blocks))
        stack.enter_context(repeating(self.chat))

    def start(self, name: str, *command: object) -> subprocess.Popen[bytes]:
        return self.stack.enter_context(running(*command, log=self.folder / f"{name}.log"))

    def hearth(self, *arguments: object, addr: str | None = None) -> None:
        command = [self.binaries / "hearth", "--addr", addr or self.nodes[0].addr, *map(str, arguments)]
        until(lambda: subprocess.run(command).returncode == 0, WAIT_SECONDS_MAX)

    def start_single_nodes(self) -> None:
        self.slab = self.folder / "slab"
        self.disk_node = self.create_node("disk", f"--nvme-slab={self.slab}:256MiB")
        self.disk_node.begin()
        self.openssl("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout ca.key -out ca.crt")
        for role in ["node", "operator", "reader"]:
            self.issue(role, days=365)
        self.tls_node = self.create_node("tls", "--nvme-capacity=0", f"--tls-dir={self.folder / 'node'}")
        self.tls_node.begin()
        quota = ("namespace", "put", "default", "--pin-quota", "64MiB")
        self.hearth("--tls-dir", self.folder / "operator", *quota, addr=self.tls_node.addr)

    def create_node(self, name: str, *flags: str) -> Node:
        node = Node(self.binaries / "hearthd", self.folder / name, host_capacity="128MiB", nvme_capacity=None)
        node.flags += ["--socket-dir=off", *flags]
        self.stack.callback(node.kill)
        return node

    def restart_disk_node(self, *flags: str) -> None:
        self.disk_node.terminate()
        self.disk_node.begin(*flags)
        self.wait('hearth_ready{job="hearth-disk"} == 1')

    def openssl(self, arguments: str) -> None:
        subprocess.run(["openssl", *arguments.split()], cwd=self.folder, check=True, capture_output=True)

    def issue(self, role: str, days: int) -> None:
        """Issues a certificate. A renewed one has the same key."""
        if not (self.folder / role).exists():
            (self.folder / role).mkdir()
            shutil.copy(self.folder / "ca.crt", self.folder / role)
            self.openssl(f"genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out {role}/tls.key")
        self.openssl(
            f"req -new -key {role}/tls.key -subj /CN={role} -CA ca.crt -CAkey ca.key -days {days} -out new.crt "
            f"-addext subjectAltName=DNS:hearth,URI:hearth://{role} -addext basicConstraints=CA:FALSE"
        )
        (self.folder / "new.crt").replace(self.folder / role / "tls.crt")

    def start_gateway(self) -> None:
        """Starts an engine and its gateway. The test publishes the engine's KV events."""
        self.events = self.stack.enter_context(closing(EventPublisher(dp_rank=0)))
        self.hashes = count(1)
        self.register("one", self.events.port)
        self.engine_port, self.gateway = free_port(), f"127.0.0.1:{free_port()}"
        self.start_engine()
        engine = ("--engine", f"one=http://127.0.0.1:{self.engine_port}", "--engine-requests", 1)
        addresses = ("--listen", self.gateway, "--addr", self.nodes[1].addr)
        self.start("gateway", self.binaries / "hearth-gateway", *addresses, *engine)

    def start_engine(self) -> None:
        program = self.binaries / "examples/scripted_engine"
        self.engine = self.start("engine", program, self.engine_port, self.folder, "/dev/null")

    def register(self, instance: str, port: int, model: str = MODEL) -> None:
        engine = {"instance_id": instance, "model_name": model, "block_size": BLOCK_TOKENS}
        call(f"http://{self.nodes[0].http}/register", engine | {"endpoint": f"tcp://127.0.0.1:{port}"})

    def publish_prompt(self, blocks: int) -> list[int]:
        """Reports that the engine holds a new prompt, and returns its tokens."""
        hashes = [next(self.hashes) for _ in range(blocks)]
        tokens = [number for number in hashes for _ in range(BLOCK_TOKENS)]
        self.events.publish(["BlockStored", hashes, None, tokens, BLOCK_TOKENS, None, "GPU"])
        return tokens

    def start_prometheus(self) -> None:
        rules = re.sub(r"for: \w+", "for: 1s", ALERTS.read_text())
        (self.folder / "alerts.yml").write_text(re.sub(r"\[\d+[mh]\]", "[3s]", rules))
        targets = {
            "hearth": [node.http for node in self.nodes],
            "hearth-disk": [self.disk_node.http],
            "hearth-gateway": [self.gateway],
            "hearth-tls": [self.tls_node.http],
        }
        jobs = [{"job_name": job, "static_configs": [{"targets": hosts}]} for job, hosts in targets.items()]
        files = {"ca_file": "ca.crt", "cert_file": "reader/tls.crt", "key_file": "reader/tls.key"}
        jobs[-1] |= {"scheme": "https", "tls_config": files | {"server_name": "hearth"}}
        intervals = {"scrape_interval": "1s", "evaluation_interval": "500ms"}
        settings = self.folder / "prometheus.yml"
        settings.write_text(json.dumps({"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": jobs}))
        self.prometheus = f"127.0.0.1:{free_port()}"
        flags = ("--storage.tsdb.path", self.folder / "samples", "--web.listen-address", self.prometheus)
        self.start("prometheus", "prometheus", "--config.file", settings, *flags)

    def load_blocks(self) -> None:
        """Acts as an engine: loads a shared prompt, and stores the blocks after it."""
        keys = self.prompt + new_keys(1)
        found = self.client.lookup(keys, deadline_ms=500).prefix
        if found:
            self.client.get_into(keys[:found], [bytearray(len(BLOCK)) for _ in range(found)], deadline_ms=500)
        self.client.put_from(keys[-1:], [BLOCK], deadline_ms=500)

    def chat(self) -> None:
        body = {"model": MODEL, "messages": [{"role": "user", "content": "Well?"}], "stream": True}
        call(f"http://{self.gateway}/v1/chat/completions", body)

    def query(self, expression: str) -> list[dict[str, Any]]:
        url = f"http://{self.prometheus}/api/v1/query?{urlencode({'query': expression})}"
        return [series for series in json.loads(call(url))["data"]["result"] if math.isfinite(float(series["value"][1]))]

    def wait(self, expression: str) -> None:
        """Waits until a query returns data."""
        end = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            with suppress(OSError):
                if self.query(expression):
                    return
            assert time.monotonic() < end, f"no data for {expression}; the alerts are {self.query('ALERTS')}"
            time.sleep(0.2)


class ExpectedAlerts:
    """The alerts of a test."""

    def __init__(self, deployment: Deployment, names: tuple[str, ...]) -> None:
        self.deployment, self.names = deployment, names

    def wait_firing(self, *names: str) -> None:
        """Waits for the named alerts, by default for all."""
        for name in names or self.names:
            self.deployment.wait(f'ALERTS{{alertname="{name}", alertstate="firing"}}')

    def wait_cleared(self) -> None:
        # An alert also disappears while its node is not scraped.
        names = "|".join(self.names)
        self.deployment.wait(f'absent(ALERTS{{alertname=~"{names}"}}) and on() min(min_over_time(up[2s])) == 1')


def provokes(*names: str) -> pytest.MarkDecorator:
    """Declares the alerts of a test, for the fixture `alerts`."""
    PROVOKED.update(names)
    return pytest.mark.parametrize("alerts", [names], indirect=True, ids=["+".join(names)])


@pytest.fixture(scope="module")
def deployment(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    with ExitStack() as stack:
        deployment = Deployment(binaries, tmp_path_factory.mktemp("monitoring"), stack)
        deployment.wait("sum(hearth_ready) == 5")
        deployment.wait('rate(hearth_gateway_placements_total{by="router"}[1m]) > 0')
        yield deployment


@pytest.fixture
def alerts(request: pytest.FixtureRequest, deployment: Deployment) -> Iterator[ExpectedAlerts]:
    """Checks that the alerts are clear before and after the test."""
    alerts = ExpectedAlerts(deployment, request.param)
    alerts.wait_cleared()
    yield alerts
    alerts.wait_cleared()


def test_every_alert_has_a_test_and_a_runbook_entry() -> None:
    subprocess.run(["promtool", "check", "rules", ALERTS], check=True)
    names = {rule["alert"] for rule in RULES}
    assert names == PROVOKED
    assert names == set(re.findall(r"^## (\w+)$", (ROOT / "docs/operations/troubleshooting.md").read_text(), re.MULTILINE))
    for rule in RULES:
        assert rule["annotations"]["runbook_url"] == f"docs/operations/troubleshooting.md#{rule['alert'].lower()}"


def test_a_healthy_deployment_has_no_alerts(deployment: Deployment) -> None:
    deployment.wait("absent(ALERTS)")


def test_metrics_are_well_formed_and_documented(deployment: Deployment) -> None:
    text = call(f"http://{deployment.nodes[1].http}/metrics")
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
    reference = (ROOT / "docs/reference/metrics.md").read_text()
    for name, kind in re.findall(r"^# TYPE (\w+) (\w+)$", text, re.MULTILINE):
        assert f"| `{name}` | {kind} |" in reference


def test_blocks_are_counted_and_only_readers_see_names(deployment: Deployment) -> None:
    keys = new_keys(5)
    with hearth.Client(deployment.tls_node.addr, tls_dir=deployment.folder / "operator", deadline_ms=10_000) as client:
        assert all(client.put_from(keys[:3], [BLOCK] * 3))
        assert client.lookup(keys).prefix == 3
        assert all(client.get_into(keys[:2], [bytearray(len(BLOCK)) for _ in range(2)]))
    for metric, labels, value in [
        ("hearth_put_seconds_count", 'tier="host", transport="tcp"', 3),
        ("hearth_get_seconds_count", 'tier="host", transport="tcp"', 2),
        ("hearth_transferred_bytes_total", 'operation="get", transport="tcp"', 2 * len(BLOCK)),
        # The lookups within the put and the get do not count.
        ("hearth_lookup_blocks_total", 'result="hit", namespace="default"', 3),
        ("hearth_lookup_blocks_total", 'result="miss", namespace="default"', 2),
        ("hearth_lookup_misses_total", 'reason="never_stored", namespace="default"', 1),
    ]:
        deployment.wait(f'{metric}{{job="hearth-tls", {labels}}} == {value}')
    anonymous = ssl.create_default_context(cafile=deployment.folder / "ca.crt")
    anonymous.check_hostname, anonymous.verify_flags = False, ssl.VERIFY_DEFAULT
    text = call(f"https://{deployment.tls_node.http}/metrics", context=anonymous)
    assert "hearth_get_seconds_bucket{" in text and '"default"' not in text


def test_reports_of_engines_count_the_saved_tokens(deployment: Deployment) -> None:
    report = {"process": "counted", "models": ["counted"]}
    with AdapterClient(deployment.nodes[1].addr, deadline_ms=10_000) as client:
        # An engine reports from its start. The metrics count what it adds to its first report.
        for prompts in [0, 1, 2]:
            tokens = {"engine": 10 * prompts, "hearth": 70 * prompts, "computed": 20 * prompts, "saved_ms": 5 * prompts}
            tokens |= {"not_stored": 17 * prompts, "unusable": 3 * prompts}
            until(lambda tokens=tokens: client.report_engine(report | {"tokens": tokens}))
            for source in ["engine", "hearth", "computed"]:
                deployment.wait(f'hearth_router_prompt_tokens_total{{model="counted", source="{source}"}} == {tokens[source]}')
    deployment.wait('hearth_router_saved_prefill_milliseconds_total{model="counted"} == 10')
    deployment.wait('hearth_router_computed_tokens_total{model="counted", cause="unusable"} == 6')


@provokes("HearthNetworkFault", "HearthSeedsLost")
def test_the_seed_of_the_other_nodes_is_paused(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    with paused(deployment.nodes[0].pid):
        alerts.wait_firing()


@provokes("HearthEnginesNotSharing")
def test_an_engine_serves_without_the_store(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    report = {"process": "off", "models": ["off"], "problems": [{"state": "off", "cause": "a hook is missing", "fix": "upgrade"}]}
    with AdapterClient(deployment.nodes[1].addr, deadline_ms=10_000) as client:
        with repeating(lambda: client.report_engine(report)):
            alerts.wait_firing()
            deployment.wait('hearth_router_engines{state="off"} == 1')
        until(lambda: client.report_engine(report | {"is_stopping": True}))


def test_placements_count_the_reasons_of_misses(deployment: Deployment) -> None:
    deployment.register("two", deployment.events.port, "counted")
    place, chain = f"http://{deployment.nodes[0].http}/v1/place", {"model": "counted"}

    def publish_and_find() -> bool:
        # Events are lost until the router has subscribed.
        chain["token_ids"] = deployment.publish_prompt(4) + [0] * 20
        time.sleep(0.2)
        return json.loads(call(place, {"chain": chain, "dry_run": True}))["plan"].get("cached_tokens")

    until(publish_and_find, WAIT_SECONDS_MAX)
    call(place, {"chain": chain})
    deployment.wait('hearth_router_misses_total{model="counted", reason="never_stored"} == 1')


@provokes("HearthHitRateDropped", "HearthEngineEventsDisconnected", "HearthRouterMemoryFull")
def test_engines_lose_their_prompts_and_flood_the_router(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    stored, deployment.prompt = deployment.prompt, new_keys(8)
    deployment.register("absent", free_port())
    with repeating(lambda: deployment.publish_prompt(2_000)):
        alerts.wait_firing()
    deployment.prompt = stored
    call(f"http://{deployment.nodes[0].http}/unregister", {"instance_id": "absent", "model_name": MODEL})
    deployment.events.publish(["AllBlocksCleared"])


@provokes("HearthCertificateExpiring", "HearthPutConflicts", "HearthPinQuotaNearlyFull", "HearthPutsRefused")
def test_old_certificate_conflicts_and_memory_full_of_pins(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    deployment.issue("node", days=1)
    with hearth.Client(deployment.tls_node.addr, tls_dir=deployment.folder / "operator", deadline_ms=10_000) as client:
        keys, pin_id = new_keys(120), os.urandom(16)
        assert all(client.put_from(keys, [bytes(MIB)] * len(keys)))
        # The memory between the pinned blocks is too short for a long block.
        assert all(client.pin(keys[::2], ttl_ms=600_000, pin_id=pin_id))
        deployment.wait(f'hearth_pinned_bytes{{job="hearth-tls"}} == {60 * MIB}')
        with repeating(lambda: client.put_from([keys[0], *new_keys(1)], [BLOCK, bytes(16 * MIB)])):
            alerts.wait_firing()
    deployment.issue("node", days=365)
    deployment.hearth("--tls-dir", deployment.folder / "operator", "unpin", pin_id.hex(), addr=deployment.tls_node.addr)


@provokes("HearthDirectoryFull")
def test_the_directory_reaches_its_memory_limit(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    deployment.restart_disk_node("--directory-memory", "1KiB")
    with hearth.Client(deployment.disk_node.addr, deadline_ms=10_000) as client:
        with repeating(lambda: client.put_from(new_keys(64), [bytes(4096)] * 64)):
            alerts.wait_firing()
    deployment.restart_disk_node()


@provokes("HearthIdentityConflict")
def test_a_seed_belongs_to_another_cluster(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    deployment.restart_disk_node("--join", deployment.nodes[0].addr)
    alerts.wait_firing()
    deployment.restart_disk_node()


@provokes("HearthGetsSlow")
def test_a_node_stalls_during_gets(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    keys, buffers = new_keys(2), [bytearray(16 * MIB) for _ in range(2)]

    def stall() -> None:
        with paused(deployment.disk_node.pid):
            time.sleep(0.6)

    with hearth.Client(deployment.disk_node.addr, deadline_ms=10_000) as client:
        assert all(client.put_from(keys, buffers))
        with repeating(lambda: client.get_into(keys, buffers), 0), repeating(stall, 0.2):
            alerts.wait_firing()


@provokes("HearthCorruptBlocks", "HearthDiskFull", "HearthDiskErrors", "HearthDiskWritesDropped")
def test_a_disk_corrupts_blocks_fills_up_and_fails(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    with hearth.Client(deployment.disk_node.addr, deadline_ms=10_000) as client:
        keys, marker = new_keys(400), os.urandom(4096)
        assert all(client.put_from(keys, [BLOCK] + [marker] * (len(keys) - 1), durable=True))
        deployment.disk_node.terminate()
        # The slab becomes a damaged copy in a memory file. Unlike other files, it can be made to fail without privileges.
        memory = deployment.stack.enter_context(open(os.memfd_create("slab", os.MFD_ALLOW_SEALING), "wb"))
        memory.write(deployment.slab.read_bytes().replace(marker, marker[::-1]))
        memory.flush()
        deployment.slab.unlink()
        deployment.slab.symlink_to(f"/proc/{os.getpid()}/fd/{memory.fileno()}")
        deployment.disk_node.begin()
        until(lambda: all(client.get_into(keys[:1], [bytearray(len(BLOCK))])), WAIT_SECONDS_MAX)
        deployment.wait('hearth_get_seconds_count{job="hearth-disk", tier="nvme"} > 0')
        with repeating(lambda: client.get_into([keys.pop()], [bytearray(len(marker))]), 0.25):
            alerts.wait_firing("HearthCorruptBlocks")
        with repeating(lambda: client.put_from(new_keys(2), [bytes(MIB)] * 2)):
            unlimited = resource.prlimit(deployment.disk_node.pid, resource.RLIMIT_FSIZE)
            resource.prlimit(deployment.disk_node.pid, resource.RLIMIT_FSIZE, (16 * MIB, unlimited[1]))
            alerts.wait_firing("HearthDiskFull")
            resource.prlimit(deployment.disk_node.pid, resource.RLIMIT_FSIZE, unlimited)
            fcntl.fcntl(memory, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE)
            alerts.wait_firing("HearthDiskErrors", "HearthDiskWritesDropped")
    deployment.wait('time() - hearth_last_fault_timestamp_seconds{job="hearth-disk", kind="disk_error"} < 600')
    deployment.disk_node.kill()
    shutil.copyfile(deployment.slab, deployment.folder / "new-slab")
    (deployment.folder / "new-slab").replace(deployment.slab)
    deployment.disk_node.begin("--nvme-reuse-failed-extents")
    deployment.wait('hearth_nvme_failed_extents{job="hearth-disk"} == 0')


@provokes("HearthDriveWear")
def test_a_disk_is_overwritten_three_times(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    deployment.wait('hearth_ready{job="hearth-disk"} == 1')
    with hearth.Client(deployment.disk_node.addr, deadline_ms=10_000) as client:
        with repeating(lambda: client.put_from(new_keys(16), [bytes(MIB)] * 16, durable=True), 0):
            alerts.wait_firing()
    deployment.wait('hearth_nvme_drive_writes_per_day{job="hearth-disk"} > 3')
    deployment.restart_disk_node("--write-budget", "256MiB")
    deployment.wait(f'hearth_nvme_write_budget_bytes{{job="hearth-disk"}} == {256 * MIB}')


@provokes("HearthGatewayRequestsWaiting", "HearthGatewayEngineDown", "HearthGatewayErrors")
def test_the_engine_hangs_and_crashes(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    with repeating(deployment.chat):
        deployment.engine.send_signal(signal.SIGSTOP)
        alerts.wait_firing("HearthGatewayRequestsWaiting")
        deployment.engine.kill()
        deployment.engine.wait()
    alerts.wait_firing("HearthGatewayEngineDown", "HearthGatewayErrors")
    deployment.start_engine()


@provokes("HearthTargetDown", "HearthNodeDown", "HearthBlocksUnderReplicated")
def test_a_node_is_lost_and_repairs_are_too_slow(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    # The rate delays the repairs, and also the replicas of the new blocks of the load.
    deployment.hearth("policy", "set", "--transfer-rate", "1KiB")
    deployment.nodes[2].kill()
    alerts.wait_firing()
    deployment.nodes[2].start()
    deployment.hearth("policy", "set", "--transfer-rate", "0")
    deployment.wait('time() - hearth_last_fault_timestamp_seconds{job="hearth", kind="node_down"} < 600')


@provokes("HearthNoNodeReady", "HearthNodeNotReady", "HearthGatewayWithoutRouter")
def test_the_majority_hangs(deployment: Deployment, alerts: ExpectedAlerts) -> None:
    with paused(deployment.nodes[1].pid, deployment.nodes[2].pid):
        alerts.wait_firing("HearthNoNodeReady", "HearthNodeNotReady")
        with paused(deployment.nodes[0].pid):
            alerts.wait_firing("HearthGatewayWithoutRouter")


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_every_panel_shows_data(deployment: Deployment, path: Path) -> None:
    """It runs last, because some panels show faults."""
    dashboard = json.loads(path.read_text())
    variables = {"__rate_interval": "10m"}
    values = {"job": "hearth", "gateway_job": "hearth-gateway", "instance": deployment.nodes[0].http}
    for variable in dashboard["templating"]["list"][1:]:
        metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["query"]).groups()
        value = variables[variable["name"]] = values[variable["name"]]
        deployment.wait(f'{metric}{{{label}="{value}"}}')
    for panel in (panel for panel in dashboard["panels"] if panel["type"] != "row"):
        assert panel["targets"] and panel["datasource"]["uid"] == "${datasource}"
        for target in panel["targets"]:
            expression = re.sub(r"\$(\w+)", lambda name: variables[name[1]], target["expr"])
            deployment.wait(expression)
            for label in re.findall(r"{{(\w+)}}", target["legendFormat"]):
                assert all(label in series["metric"] for series in deployment.query(expression)), expression
