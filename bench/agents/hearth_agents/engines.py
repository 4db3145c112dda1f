"""vLLM engines and the models that they serve."""

import json
import os
import random
import string
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hearth_testkit import free_port

from . import RunError
from .connectors import METER_FILE_VARIABLE, METERED_MODULE_VARIABLE
from .network import Host
from .processes import fetch, is_cpu, sum_metric
from .sessions import BLOCK_TOKENS, MODEL_NAME, WORDS, random_text
from .stores import Connection, Deployment, Store

CPU_ENVIRONMENT = {
    # Each engine computes with one thread, and in one process.
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "TOKENIZERS_PARALLELISM": "false",
    # Gloo would otherwise look for the address of the machine's host name, which a network namespace does not have.
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_HOST_IP": "127.0.0.1",
}
CPU_OPTIONS = ["--dtype=float32", "--enforce-eager", "--max-num-seqs=16", "--distributed-executor-backend=uni"]
WARM_UP_TOKENS = 300
"""Length of an engine's first prompts, with which it compiles kernels and connects to its store."""
TEMPLATE = """\
{%- for message in messages -%}
{{ '<|im_start|>' + message.role + '\\n' + (message.content or '') }}
{%- if loop.first and tools %}{{ '\\nTools: ' + tools | tojson }}{% endif %}
{%- for call in message.tool_calls or [] %}{{ '<tool_call>\\n{"name": "' + call.function.name + '", "arguments": ' }}
{{- call.function.arguments | tojson }}{{ '}\\n</tool_call>' }}{% endfor %}{{ '<|im_end|>\\n' }}
{%- endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"""
"""ChatML with tools, for models whose own template has none."""


@dataclass
class Engine:
    """An engine. It keeps its addresses across a restart, which applies changes to `deployment` and `options`."""

    name: str
    host: Host
    deployment: Deployment = field(default_factory=Deployment)
    options: Sequence[str] = ()
    """Options of `vllm serve` that the other engines do not have."""
    variables: dict[str, str] = field(default_factory=dict)
    """Further environment variables."""
    port: int = field(default_factory=free_port)
    events_port: int = field(default_factory=free_port)
    replay_port: int = field(default_factory=free_port)

    @property
    def url(self) -> str:
        """The address of the engine's HTTP API."""
        return f"http://{self.host.address}:{self.port}"

    @property
    def events(self) -> str:
        """The address at which the engine publishes its KV events."""
        return f"tcp://{self.host.address}:{self.events_port}"

    @property
    def replay(self) -> str:
        """The address at which the engine replays its KV events."""
        return f"tcp://{self.host.address}:{self.replay_port}"

    @property
    def meter_file(self) -> Path:
        """The file with the readings of `connectors.meter` since the engine's start."""
        return self.host.processes.folder / f"{self.name}.meter"

    def kill(self) -> None:
        """Sends SIGKILL to the engine, if it runs."""
        self.host.processes.kill(self.name)

    def read_counter(self, name: str) -> float:
        """Returns a counter of the engine's `/metrics`, named without its prefix and suffix."""
        return sum_metric(fetch(f"{self.url}/metrics"), f"vllm:{name}_total")

    def read_computed_tokens(self) -> Counter[str]:
        """Returns the tokens that the model has computed, keyed by vLLM request id; none without a meter.

        They do not include a response's last token.
        """
        tokens: Counter[str] = Counter()
        if self.meter_file.exists():
            # The engine may be writing the last line.
            *lines, _incomplete = self.meter_file.read_text().split("\n")
            for line in lines:
                tokens.update(json.loads(line))
        return tokens


@dataclass
class EngineGroup:
    """Engines with the same model and store, assigned round-robin to the store's hosts. With GPUs, each engine uses one of
    them.
    """

    store: Store
    model: str
    cache_tokens: int
    """KV cache size per engine."""
    context_tokens: int
    """Maximum length of a prompt plus its output."""
    options: Sequence[str] = ()
    """Further options of `vllm serve`."""
    has_meters: bool = False
    """Whether `connectors.meter` wraps the connector of each engine."""
    engines: list[Engine] = field(default_factory=list)

    def add(self, count: int = 1) -> list[Engine]:
        """Adds engines that do not run yet, and returns them."""
        hosts = self.store.site.hosts
        first_index = len(self.engines)
        for index in range(first_index, first_index + count):
            self.engines.append(Engine(f"engine-{index}", hosts[index % len(hosts)]))
        return self.engines[first_index:]

    def start(self, engines: Sequence[Engine]) -> None:
        """Starts or restarts engines, and waits until each has served requests."""
        # All engines start before the first wait, so that they load their models at the same time.
        for engine in engines:
            engine.kill()
            self._spawn(engine)
        for engine in engines:
            self._warm_up(engine)

    def _warm_up(self, engine: Engine) -> None:
        """Waits until an engine is ready, and sends its first requests."""
        engine.host.processes.wait_for_url(engine.name, f"{engine.url}/health")
        prompt_tokens = min(WARM_UP_TOKENS, self.context_tokens // 2)
        for _ in range(2):
            message = {"role": "user", "content": random_text(random.Random(), prompt_tokens)}
            request = {"messages": [message], "max_tokens": 2} | self.store.request_fields(engine.deployment)
            fetch(f"{engine.url}/v1/chat/completions", request)

    def _spawn(self, engine: Engine) -> None:
        """Starts the process of an engine, without waiting for it."""
        connection = self.store.connect(engine.host, engine.name, engine.deployment)
        if self.has_meters and connection.transfer_config:
            add_meter(connection, engine.meter_file)
        events = {
            "enable_kv_cache_events": True,
            # vLLM listens only on an address with a wildcard.
            "endpoint": f"tcp://*:{engine.events_port}",
            "replay_endpoint": engine.replay,
        }
        options: list[Any] = [
            *("--served-model-name", MODEL_NAME, "--host", engine.host.address, "--port", engine.port),
            *("--block-size", BLOCK_TOKENS, "--max-model-len", self.context_tokens),
            # vLLM reserves one block.
            *("--num-gpu-blocks-override", self.cache_tokens // BLOCK_TOKENS + 1),
            *("--enable-prompt-tokens-details", "--disable-uvicorn-access-log", "--kv-events-config", json.dumps(events)),
            *connection.options,
        ]
        if connection.transfer_config:
            # By default vLLM fails a request whose load fails. Every store is better off if it computes the blocks instead.
            transfer_config = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"} | connection.transfer_config
            options += ["--kv-transfer-config", json.dumps(transfer_config)]

        variables = connection.variables | engine.variables
        if is_cpu():
            options += CPU_OPTIONS
        else:
            variables["CUDA_VISIBLE_DEVICES"] = choose_gpu(self.engines.index(engine))
        engine.host.processes.start(
            engine.name, "vllm", "serve", self.model, *options, *self.options, *engine.options, **variables
        )


def add_meter(connection: Connection, meter_file: Path) -> None:
    """Lets vLLM load the connector through `connectors.meter`, which writes to a new file."""
    meter_file.unlink(missing_ok=True)
    connection.variables[METER_FILE_VARIABLE] = str(meter_file)
    connection.variables[METERED_MODULE_VARIABLE] = connection.transfer_config.get("kv_connector_module_path", "")
    connection.transfer_config["kv_connector_module_path"] = "hearth_agents.connectors.meter"


def choose_gpu(index: int) -> str:
    """Returns the GPU of an engine, among those that this process may use."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return str(index)
    gpus = visible.split(",")
    if index >= len(gpus):
        raise RunError(f"CUDA_VISIBLE_DEVICES is {visible!r}, but {index + 1} engines need one GPU each")
    return gpus[index]


def read_kv_bytes_per_token(model: str) -> int:
    """Returns the size of a token in the KV cache, for a model whose layers all have ordinary attention."""
    from transformers import AutoConfig

    config = AutoConfig.from_pretrained(model).get_text_config()
    head_size = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    number_bytes = 4 if is_cpu() else 2
    return 2 * config.num_hidden_layers * config.num_key_value_heads * head_size * number_bytes


def write_tiny_model(folder: Path, seed: int = 0, kv_heads: int = 8) -> str:
    """Writes a Llama with up to 4 million random weights and 2 KiB of KV cache for each token and KV head. Returns its path.

    Its tokens are ASCII characters and `WORDS`.
    """
    import torch
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    special = {"bos_token": "<|im_start|>", "eos_token": "<|im_end|>"}
    tokens = [*special.values(), *string.printable, "system", "user", "assistant", *WORDS]
    vocabulary = {token: token_id for token_id, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(vocabulary, [], unk_token="?", ignore_merges=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Split(Regex(r" ?\w+"), "isolated")
    tokenizer.decoder = decoders.Fuse()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template=TEMPLATE, **special).save_pretrained(folder)

    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=256,
        intermediate_size=512,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=kv_heads,
        head_dim=64,
        max_position_embeddings=32_768,
        bos_token_id=0,
        eos_token_id=1,
        # With large weights the output depends on the whole prompt, so a wrong block changes it.
        initializer_range=0.1,
    )
    LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)
