"""vLLM engines and the models that they serve."""

import json
import os
import random
import string
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from . import RunError
from .processes import Processes, fetch, free_port, is_cpu, sum_metric
from .sessions import BLOCK_TOKENS, MODEL_NAME, WORDS, random_text
from .stores import Store

CPU_ENVIRONMENT = {
    # Each engine computes with one thread, and in one process.
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "TOKENIZERS_PARALLELISM": "false",
}
CPU_OPTIONS = ["--dtype=float32", "--enforce-eager", "--max-num-seqs=16", "--distributed-executor-backend=uni"]
RECOMPUTATION_COUNTERS = ["num_preemptions", "hearth_load_failed_blocks", "mooncake_store_operation_failed_keys"]
"""Events after which vLLM computes tokens that it has reported as cached."""
COUNTERS = [*RECOMPUTATION_COUNTERS, "hearth_loaded_blocks", "hearth_saved_blocks"]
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


@dataclass(frozen=True)
class Engine:
    """The name and the addresses of an engine, which it keeps over a restart."""

    name: str
    address: str = "127.0.0.1"
    port: int = field(default_factory=free_port)
    events: str = field(default_factory=lambda: f"tcp://127.0.0.1:{free_port()}")
    replay: str = field(default_factory=lambda: f"tcp://127.0.0.1:{free_port()}")

    @property
    def url(self) -> str:
        """The address of the engine's HTTP API."""
        return f"http://{self.address}:{self.port}"


@dataclass
class EngineGroup:
    """Engines with the same model and store. With GPUs, each engine uses one of them."""

    processes: Processes
    store: Store
    model: str
    cache_tokens: int
    """Size of the KV cache of each engine."""
    context_tokens: int
    """Longest prompt with its answer."""
    options: Sequence[str] = ()
    """Further options of `vllm serve`."""
    engines: list[Engine] = field(default_factory=list)

    def start(self, *indexes: int) -> None:
        """Starts new or killed engines, and waits until each has served requests."""
        for index in range(len(self.engines), max(indexes) + 1):
            self.engines.append(Engine(f"engine-{index}"))
        # All engines start before the first wait, so that they load their models at the same time.
        for index in indexes:
            self._spawn(index)
        for index in indexes:
            self._warm_up(index)

    def read_counters(self) -> Counter[str]:
        """Returns the sums of `COUNTERS` over all engines."""
        metrics = "".join(fetch(f"{engine.url}/metrics") for engine in self.engines)
        return Counter({name: int(sum_metric(metrics, f"vllm:{name}_total")) for name in COUNTERS})

    def processes_of(self, index: int) -> Processes:
        """Returns the processes of an engine's host."""
        return self.processes

    def _warm_up(self, index: int) -> None:
        """Waits until an engine is ready, and sends its first requests."""
        engine = self.engines[index]
        self.processes_of(index).wait_for_url(engine.name, f"{engine.url}/health")
        prompt_tokens = min(WARM_UP_TOKENS, self.context_tokens // 2)
        for _ in range(2):
            message = {"role": "user", "content": random_text(random.Random(), prompt_tokens)}
            fetch(f"{engine.url}/v1/chat/completions", {"messages": [message], "max_tokens": 2})

    def _spawn(self, index: int) -> None:
        """Starts the process of an engine, without waiting for it."""
        engine = self.engines[index]
        variables = dict(self.store.variables)
        options = [
            *("--served-model-name", MODEL_NAME, "--host", engine.address, "--port", engine.port),
            *("--block-size", BLOCK_TOKENS, "--max-model-len", self.context_tokens),
            # vLLM reserves one block.
            *("--num-gpu-blocks-override", self.cache_tokens // BLOCK_TOKENS + 1),
            *("--enable-prompt-tokens-details", "--disable-uvicorn-access-log"),
            *self._store_options(index),
        ]
        if is_cpu():
            options += CPU_OPTIONS
        else:
            variables["CUDA_VISIBLE_DEVICES"] = choose_gpu(index)
        self.processes_of(index).start(engine.name, "vllm", "serve", self.model, *options, *self.options, **variables)

    def _store_options(self, index: int) -> list[str]:
        """Returns the options with which an engine uses the store and publishes KV events."""
        engine = self.engines[index]
        events = {
            "enable_kv_cache_events": True,
            # vLLM listens only on an address with a wildcard.
            "endpoint": engine.events.replace(engine.address, "*"),
            "replay_endpoint": engine.replay,
        }
        options = ["--kv-events-config", json.dumps(events)]

        connector = self.store.connector(engine.name)
        if connector:
            transfer = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"} | connector
            options += ["--kv-transfer-config", json.dumps(transfer), *self.store.engine_options]
        return options


def choose_gpu(index: int) -> str:
    """Returns the GPU of an engine, among those that this process may use."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is None:
        return str(index)
    gpus = visible.split(",")
    if index >= len(gpus):
        raise RunError(f"CUDA_VISIBLE_DEVICES is {visible!r}, but {index + 1} engines need one GPU each")
    return gpus[index]


def write_tiny_model(folder: Path) -> str:
    """Writes a Llama with 9 million random weights, whose tokens are ASCII characters and `WORDS`. Returns its path."""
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

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokens),
        hidden_size=512,
        intermediate_size=1_024,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=2,
        max_position_embeddings=32_768,
        bos_token_id=0,
        eos_token_id=1,
        # With large weights an answer depends on the whole prompt, so a wrong block changes it.
        initializer_range=0.1,
    )
    LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)
