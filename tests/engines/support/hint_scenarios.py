"""One test for each promise of agents' hints, for any engine. Each has a control without the hint.

Requests go through the gateway to two engines on one host. The memory and the disk of its node are full, and have the ratio
1:32, as in the guides. The engines and the gateway belong to a tenant, and use TLS. The tiny model has one token for each byte
of text.
"""

import json
import os
import random
import re
import shlex
import statistics
import string
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, ClassVar
from urllib.error import HTTPError

import httpx
import pytest
from text_model import write_model

import hearth
from hearth_testkit import RARE_HEARTBEATS, Certificates, Node, free_port, start_node, until

MODEL = "served"
MEMORY_MIB = 128
DISK_MIB = 32 * MEMORY_MIB
SEGMENT_TOKENS = 256
"""An engine may find up to this many tokens less than two prompts have in common."""
SECONDS_MAX = 300
TEMPLATE = """
{%- set last = namespace(user=0) %}
{%- for message in messages %}{% if message.role == 'user' %}{% set last.user = loop.index %}{% endif %}{% endfor %}
{%- for message in messages %}<s>{{ message.role }}
{% if loop.index > last.user and message.reasoning_content %}<think>{{ message.reasoning_content }}</think>{% endif %}
{{- message.content or '' }}
{%- for call in message.tool_calls or [] %}<call>{{ call.function.name }}</call>{% endfor %}
{% endfor %}{% if add_generation_prompt %}<s>assistant
{% endif %}"""
"""Like that of Qwen3, it leaves out the reasoning before the last message of the user."""

Messages = list[dict[str, Any]]


class Site:
    """A node, the engines `first` and `second`, and a gateway. Only `first` schedules by priority."""

    def __init__(self, node: Node, gateway: str, engines: dict[str, str], flush_path: str, admin_key: str) -> None:
        self.node = node
        self.gateway = gateway
        self.engines = engines
        self._flush_path = flush_path
        self._admin_key = admin_key
        self.http = httpx.Client(timeout=SECONDS_MAX, verify=False)

    def ask(self, messages: Messages, engine: str = "", headers: dict[str, str] | None = None, **fields: Any) -> int:
        """Sends a request through the gateway, to an `engine` if one is named. Returns the cached tokens of its prompt."""
        body = {"model": MODEL, "messages": messages, "max_tokens": 1, "temperature": 0} | fields
        headers = (headers or {}) | {"x-dynamo-worker-instance-id": engine}
        response = self.http.post(f"{self.gateway}/v1/chat/completions", json=body, headers=headers)
        assert response.is_success, response.text
        return response.json()["usage"]["prompt_tokens_details"]["cached_tokens"]

    def store(self, messages: Messages, engine: str = "first", **options: Any) -> Messages:
        """Lets an engine compute a prompt, and returns the prompt when Hearth has it."""
        self.ask(messages, engine, **options)
        tokens = self.tokens_of(messages)
        until(lambda: (self.node.stored_tokens(MODEL, tokens) or 0) > len(tokens) - SEGMENT_TOKENS)
        return messages

    def load(self, messages: Messages, **options: Any) -> int:
        """Empties the engines' own caches, and returns the tokens of a prompt that an engine then loads."""
        self.flush()
        return self.ask(messages, **options)

    def flush(self) -> None:
        """Empties the engines' own caches."""
        for url in self.engines.values():
            until(lambda url=url: self._is_flushed(url))

    def tokens_of(self, messages: Messages) -> list[int]:
        return self.http.post(f"{self.engines['first']}/tokenize", json={"model": MODEL, "messages": messages}).json()["tokens"]

    def stored(self, messages: Messages, tier: str = "disk") -> int:
        """Returns the tokens of a prompt in the `host` tier or in any, without using them."""
        found = self.node.lookup(MODEL, self.tokens_of(messages))
        return found["cluster"][f"{tier}_blocks"] * found["block_size"]

    def flood(self, size_mib: int) -> None:
        """Writes the blocks of other prompts."""
        # The gateway estimates the size of a token from the average block, so these are as large as a page of SGLang.
        blocks = 32 * [os.urandom(512 << 10)]
        with hearth.Client([self.node.addr], deadline_ms=60_000) as client:
            for _ in range(size_mib // 16):
                assert all(client.put_from([os.urandom(32) for _ in blocks], blocks, durable=True))

    def move_to_disk(self, *prompts: Messages) -> None:
        """Replaces all blocks in the node's memory."""
        self.flood(2 * MEMORY_MIB)
        until(lambda: not any(self.stored(prompt, "host") for prompt in prompts))

    def metric(self, name: str, label: str = "", url: str = "") -> float:
        """Returns the sum of the series of a metric of the gateway, or of the server at `url`."""
        lines = self.http.get(f"{url or self.gateway}/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if re.match(f"{name}[{{ ]", line) and label in line)

    @contextmanager
    def occupied(self, engine: str, prompt_tokens: int = 3_000) -> Iterator[None]:
        """Lets an engine generate a long answer. Further requests wait there, because it runs one at a time."""
        body = {"model": MODEL, "messages": user(text(prompt_tokens)), "max_tokens": 1_000, "ignore_eos": True, "stream": True}
        headers = {"x-dynamo-worker-instance-id": engine}
        with self.http.stream("POST", f"{self.gateway}/v1/chat/completions", json=body, headers=headers) as response:
            events = response.iter_lines()
            next(events)
            yield

    def _is_flushed(self, url: str) -> bool:
        response = self.http.post(f"{url}/{self._flush_path}", headers={"authorization": f"Bearer {self._admin_key}"})
        return response.is_success and '"success":false' not in response.text


def text(tokens: int) -> str:
    return "".join(random.choices(string.ascii_lowercase, k=tokens))


def user(content: str) -> Messages:
    return [{"role": "user", "content": content}]


def tool_loop(reasoning_tokens: int, result_tokens: int) -> Messages:
    """Returns a conversation in which the model has reasoned and called a tool, whose result is the last message."""
    call = {"id": "1", "type": "function", "function": {"name": "read", "arguments": "{}"}}
    # vLLM's `/tokenize` reads the first name, and SGLang the second.
    reasoning = dict.fromkeys(["reasoning", "reasoning_content"], text(reasoning_tokens))
    answer = {"role": "assistant", "content": "", "tool_calls": [call], **reasoning}
    return [*user(text(600)), answer, {"role": "tool", "tool_call_id": "1", "content": text(result_tokens)}]


def continued(messages: Messages) -> Messages:
    return [*messages, {"role": "assistant", "content": "Done."}, *user("And now?")]


@contextmanager
def slow_reads(node: Node, bytes_per_s: int) -> Iterator[None]:
    """Limits the rate at which a node reads its disk, with a control group."""
    device = os.stat(node.data_dir).st_dev
    disk = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve()
    if os.geteuid() != 0 or not disk.exists():
        pytest.skip("a throttled drive needs root, and a temporary folder on a block device")
    # The kernel limits whole disks only.
    number = ((disk.parent if (disk / "partition").exists() else disk) / "dev").read_text().strip()
    root = Path("/sys/fs/cgroup")
    if (root / "cgroup.controllers").exists():
        (root / "cgroup.subtree_control").write_text("+io")
        setting, value = "io.max", f"{number} rbps={bytes_per_s}"
    else:
        root /= "blkio"
        setting, value = "blkio.throttle.read_bps_device", f"{number} {bytes_per_s}"

    group = root / f"hearth-slow-{node.pid}"
    group.mkdir()
    try:
        (group / setting).write_text(value)
        (group / "cgroup.procs").write_text(str(node.pid))
        yield
    finally:
        (root / "cgroup.procs").write_text(str(node.pid))
        group.rmdir()


class HintScenarios(ABC):
    """The tests, for a subclass that starts the engines."""

    engine_kind: ClassVar[str]
    """The argument of `hearth engine-config`."""
    flush_path: ClassVar[str]
    """The path at which an engine empties its own caches."""
    admin_key: ClassVar[str] = "none"
    """The key that this path requires."""
    waits_for_other_engines: ClassVar[bool]
    """Whether an engine waits for a prefix that another one is computing."""
    requests_metric: ClassVar[str]
    """The engine's counter of its finished requests."""

    @staticmethod
    @abstractmethod
    def start_engine(model: Path, log: Path, flags: list[str]) -> Any:
        """Starts a server that runs one request at a time, and waits long for its loads. It has `url`, `wait` and `kill`."""

    @pytest.fixture(scope="class")
    @classmethod
    def site(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
        folder = tmp_path_factory.mktemp("hints")
        hearthd = Path(os.environ["HEARTHD"])
        write_model(folder / "model")
        (folder / "model" / "chat_template.jinja").write_text(TEMPLATE)
        with ExitStack() as cleanup:
            certificates = Certificates(hearthd.with_name("hearth"), folder / "certificates")
            environment = cleanup.enter_context(pytest.MonkeyPatch.context())
            environment.setenv("HEARTH_SOCKET_DIR", str(folder))
            environment.setenv("HEARTH_TLS_DIR", str(certificates.engine))
            capacities = {"host_capacity": f"{MEMORY_MIB}MiB", "nvme_capacity": f"{DISK_MIB}MiB"}
            node = start_node(hearthd, folder / "node", flags=RARE_HEARTBEATS, certificates=certificates, **capacities)
            cleanup.callback(node.kill)

            servers = {}
            for name, options in {"first": ["--priority"], "second": []}.items():
                command = [hearthd.with_name("hearth"), node.addr_flag, "engine-config", cls.engine_kind, *options]
                printed = subprocess.check_output(command, text=True).replace("\\\n", " ")
                flags = shlex.split(printed)
                servers[name] = cls.start_engine(folder / "model", folder / f"{name}.log", flags)
                cleanup.callback(servers[name].kill)
            for server in servers.values():
                server.wait()

            listen = f"127.0.0.1:{free_port()}"
            command = [hearthd.with_name("hearth-gateway"), "--listen", listen, "--addr", node.addr]
            command.append(f"--tls-dir={certificates.gateway}")
            # On a busy machine, the router would miss its default timeout.
            command.append("--router-timeout-ms=60000")
            command += [f"--engine={name}={server.url}" for name, server in servers.items()]
            log = cleanup.enter_context((folder / "gateway.log").open("wb"))
            gateway = subprocess.Popen(command, stdout=log, stderr=log)
            cleanup.callback(gateway.wait)
            cleanup.callback(gateway.kill)

            urls = {name: server.url for name, server in servers.items()}
            site = Site(node, f"http://{listen}", urls, cls.flush_path, cls.admin_key)
            site.flood(DISK_MIB)
            until(lambda: site.metric("hearth_gateway_engines", '"up"') == len(servers), SECONDS_MAX)
            for name in servers:
                site.ask(user(text(600)), name)
            yield site

    def test_cache_control_keeps_a_prompt_on_the_disk_until_its_ttl_ends(self, site: Site):
        marked = site.store(user(text(1_024)), cache_control={"type": "ephemeral", "ttl": "1h"})
        expired = site.store(user(text(1_024)), cache_control={"type": "ephemeral", "ttl": "1s"})
        unmarked = site.store(user(text(1_024)))
        site.flood(DISK_MIB + 2 * MEMORY_MIB)
        assert site.stored(marked, "host") == 0, "memory is for the blocks in use"
        assert [site.load(prompt) >= 1_024 for prompt in (marked, expired, unmarked)] == [True, False, False]

    def test_another_tenant_can_neither_see_nor_demote_a_prompt(self, site: Site):
        prompt = site.store(user(text(1_024)))
        chain = {"model": MODEL, "token_ids": site.tokens_of(prompt)}
        neighbour = site.node.certificates.neighbour
        for path, fields in (("/v1/lookup", {}), ("/v1/place", {}), ("/v1/explain", {}), ("/v1/hint", {"demote_from": 0})):
            with pytest.raises(HTTPError) as refusal:
                site.node.call(path, {"chain": chain, **fields}, neighbour)
            assert refusal.value.code == 404 and "served names: []" in refusal.value.read().decode()
        assert site.node.call("/workers", tls_dir=neighbour) == []
        site.flood(2 * MEMORY_MIB)
        assert site.load(prompt) >= 1_024

    def test_the_system_prompt_is_evicted_last(self, site: Site):
        starts = [[{"role": role, "content": text(1_024)}] for role in ("system", "user")]
        prompts = [site.store([*start, {"role": "assistant", "content": "Yes."}, *user(text(1_024))]) for start in starts]
        site.flood(DISK_MIB + 2 * MEMORY_MIB)
        assert 1_024 <= site.load(prompts[0]) <= 1_024 + SEGMENT_TOKENS
        assert site.load(prompts[1]) == 0

    def test_reasoning_that_the_next_prompt_lacks_is_evicted_first(self, site: Site):
        control = site.store(tool_loop(1_024, 10))
        answered = site.store(tool_loop(1_024, 10))
        site.store(continued(answered))
        self._check_evicted_first(site, answered, control, kept_tokens=512)

    def test_an_ended_session_is_evicted_first_except_for_its_instructions(self, site: Site):
        instructions = {"role": "system", "content": text(600)}
        control = site.store([instructions, *user(text(1_024))])
        # The prompt is stored before the last request, because the full tiers may evict it as soon as it is demoted.
        ended = site.store([instructions, *user(text(1_024))])
        site.ask(ended, "first", headers={"x-dynamo-session-final": "true"})
        self._check_evicted_first(site, ended, control, kept_tokens=512)

    def _check_evicted_first(self, site: Site, demoted: Messages, control: Messages, kept_tokens: int) -> None:
        """Checks that the end of a prompt is evicted while nearly the whole disk has older blocks, among them the `control`."""
        control_tokens = site.stored(control)
        for _ in range(DISK_MIB // 4 // MEMORY_MIB):
            site.flood(MEMORY_MIB)
            if site.stored(demoted) <= kept_tokens + SEGMENT_TOKENS:
                break
        assert kept_tokens <= site.stored(demoted) <= kept_tokens + SEGMENT_TOKENS
        assert site.stored(control) == control_tokens > 1_024

    def test_one_engine_computes_a_new_prefix_for_all_simultaneous_requests(self, site: Site):
        def count_computed(salts: list[str]) -> int:
            prefix = text(2_048)
            with ThreadPoolExecutor() as threads:
                cached = threads.map(
                    lambda engine, salt: site.ask(user(prefix + text(8)), engine, cache_salt=salt), 2 * list(site.engines), salts
                )
                return sum(tokens < 2_048 - SEGMENT_TOKENS for tokens in cached)

        assert count_computed(["a", "b", "c", "d"]) == 4
        assert count_computed(4 * ["a"]) == (1 if self.waits_for_other_engines else len(site.engines))

    def test_a_priority_overtakes_waiting_requests_or_is_a_finding(self, site: Site):
        def overtakes(engine: str) -> bool:
            def finish(priority: int) -> float:
                site.ask(user(text(100)), engine, max_tokens=20, ignore_eos=True, nvext={"agent_hints": {"priority": priority}})
                return time.monotonic()

            ends = []
            with ThreadPoolExecutor() as threads, site.occupied(engine):
                for priority in (0, 5):
                    ends.append(threads.submit(finish, priority))
                    # SGLang has no metric that shows at once that a request has reached its queue.
                    time.sleep(0.5)
            return ends[1].result() < ends[0].result()

        assert overtakes("first")
        assert not overtakes("second")
        until(
            lambda: (
                "of model served in namespace team-a (it ignores the priorities" in site.node.findings().get("engine_limited", "")
            )
        )
        named = re.findall(r"127\.0\.0\.1:\d+", site.node.findings()["engine_limited"])
        assert named == [site.engines["second"].removeprefix("http://")]

    def test_a_long_expected_answer_leaves_a_busy_engine_and_a_short_one_stays(self, site: Site):
        def is_moved(output_tokens: int) -> bool:
            # A session also leaves an engine whose cache is fuller than the other one, and most tests fill that of `first`.
            prompt = site.store(user(text(1_024)), "second")
            earlier_count = site.metric(self.requests_metric, url=site.engines["first"])
            routed_count = site.metric("hearth_gateway_placements_total", '"router"')
            with ThreadPoolExecutor() as threads, site.occupied("second", prompt_tokens=16):
                placed_count = site.metric("hearth_gateway_placements_total")
                threads.submit(site.ask, continued(prompt), nvext={"agent_hints": {"osl": output_tokens}})
                until(lambda: site.metric("hearth_gateway_placements_total") > placed_count)
            assert site.metric("hearth_gateway_placements_total", '"router"') >= routed_count + 2
            # The engine counts a request shortly after its answer.
            site.ask(user("Hi"), "first")
            until(lambda: site.metric(self.requests_metric, url=site.engines["first"]) > earlier_count)
            return site.metric(self.requests_metric, url=site.engines["first"]) > earlier_count + 1

        assert [is_moved(output_tokens) for output_tokens in (1, 60_000)] == [False, True]

    def test_speculative_prefill_computes_the_prompt_without_its_reasoning(self, site: Site):
        control = tool_loop(300, 1_024)
        site.ask(control)
        assert site.ask(continued(control)) < 700

        hinted = tool_loop(300, 1_024)
        # A single token of this model may have no text, and no message of the user is expected after an empty answer.
        site.ask(hinted, max_tokens=16, ignore_eos=True, nvext={"agent_hints": {"speculative_prefill": True}})
        until(lambda: site.metric("hearth_gateway_next_prompts_total", '"computed"') == 1, SECONDS_MAX)
        assert site.ask(continued(hinted)) >= 600 + 1_024 - 64

    def test_the_router_sees_requests_that_bypass_it(self, site: Site):
        def count_decode_times() -> int:
            request = {"chain": {"model": MODEL, "token_ids": [1]}, "explain": True, "dry_run": True}
            candidates = site.node.call("/v1/place", request)["candidates"]
            assert len(candidates) == len(site.engines)
            return len({candidate["terms"]["decode_s"] for candidate in candidates})

        until(lambda: count_decode_times() == 1)
        body = {"model": MODEL, "messages": user("Hi"), "max_tokens": 3_000, "ignore_eos": True, "stream": True}
        with site.http.stream("POST", f"{site.engines['second']}/v1/chat/completions", json=body):
            until(lambda: count_decode_times() == len(site.engines))
        until(lambda: count_decode_times() == 1)

    def test_a_new_router_keeps_a_session_on_its_engine_and_recovers_its_old_blocks(self, site: Site):
        def count_on_gpu(messages: Messages) -> list[int]:
            found = site.node.lookup(MODEL, site.tokens_of(messages))
            return sorted(worker["gpu_blocks"] * found["block_size"] for worker in found.get("workers", []))

        def are_followed() -> bool:
            try:
                return [worker["status"] for worker in site.node.call("/workers")] == ["active", "active"]
            except HTTPError:
                return False

        site.flush()
        prompt = user(text(1_024))
        site.ask(prompt, "second", session_id="aged")
        until(lambda: count_on_gpu(prompt)[1] >= 1_024)
        site.node.kill()
        site.node.start()
        until(are_followed)
        until(lambda: count_on_gpu(prompt)[1] >= 1_024)

        for _ in range(2):
            prompt = [*continued(prompt), *user(text(128))]
            assert site.ask(prompt, session_id="aged") >= 1_024
        until(lambda: count_on_gpu(prompt)[1] >= 1_024 + 2 * 128)
        assert count_on_gpu(prompt)[0] == 0

    def test_each_tier_serves_a_prompt(self, site: Site):
        control = site.store(user(text(1_024)))
        site.flood(DISK_MIB + 2 * MEMORY_MIB)
        assert site.load(control) == 0, "without a cold node, the disk is the last tier"

        # An engine waits in proportion to a prompt's length, and these loads include the first connections to two nodes.
        prompt = site.store(user(text(3_072)))
        assert site.ask(prompt, "first") >= 3_072
        assert site.stored(prompt, "host") >= 3_072 and site.load(prompt) >= 3_072
        site.move_to_disk(prompt)
        assert site.load(prompt) >= 3_072

        folder = site.node.data_dir.with_name("cold")
        folder.mkdir()
        options = {"flags": ["--cold", *RARE_HEARTBEATS], "certificates": site.node.certificates}
        cold = start_node(site.node.program, folder, join=site.node.addr, nvme_capacity=f"{2 * DISK_MIB}MiB", **options)
        try:
            # The blocks that precede the prompt may be lost, but a node also drops what it cannot move as fast as puts arrive.
            site.flood(DISK_MIB - 4 * MEMORY_MIB)
            for _ in range(6 * MEMORY_MIB // 16):
                self._wait_for_moves(site.node)
                site.flood(16)
            until(lambda: self._nodes_with(site, prompt) == {2})
            assert site.load(prompt) >= 3_072
            until(lambda: 1 in self._nodes_with(site, prompt))
        finally:
            cold.kill()

    def _wait_for_moves(self, node: Node) -> None:
        """Waits until a node has stopped moving blocks to others."""
        previous = None
        while (moved := [line for line in node.read_metrics() if line.startswith("hearth_pool_moved_bytes_total")]) != previous:
            previous = moved
            time.sleep(0.2)

    def _nodes_with(self, site: Site, prompt: Messages) -> set[int]:
        """Returns the ids of the nodes that have blocks of a prompt."""
        return {node["node_id"] for node in site.node.lookup(MODEL, site.tokens_of(prompt))["nodes"]}

    def test_a_prefetched_turn_loads_from_memory_although_the_drive_is_slow(self, site: Site):
        """It comes last, because the engines remember the slow drive. `-s` shows the seconds to the first token."""
        seconds: dict[str, list[float]] = {"in memory": [], "prefetched": [], "on the drive": []}

        def measure(name: str, prompt: Messages) -> None:
            site.flush()
            began = time.monotonic()
            cached_tokens = site.ask(continued(prompt))
            seconds[name].append(time.monotonic() - began)
            assert cached_tokens >= 2_560 or name == "on the drive"

        for _ in range(3):
            control, hinted = [site.store(user(text(2_560))) for _ in range(2)]
            site.move_to_disk(control, hinted)
            with slow_reads(site.node, 32 << 20):
                request_counts = [site.metric(self.requests_metric, url=url) for url in site.engines.values()]
                site.ask(hinted, max_tokens=0)
                until(lambda prompt=hinted: site.stored(prompt, "host") >= 2_560)
                assert [site.metric(self.requests_metric, url=url) for url in site.engines.values()] == request_counts
                assert site.stored(control, "host") == 0
                measure("prefetched", hinted)
                measure("on the drive", control)
            measure("in memory", site.store(user(text(2_560))))
        print(json.dumps({name: round(statistics.median(times), 3) for name, times in seconds.items()}))
