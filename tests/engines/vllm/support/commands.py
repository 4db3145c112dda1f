"""Commands of `vllm serve` with and without `hearth run`, and the schedulers that vLLM creates for them."""

import json
import os
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

from configuration import Layer, caches_of, configure, spec_of, write_model
from vllm.config import VllmConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.structured_output import StructuredOutputManager

from hearth.vllm.internals.caches import HAS_GROUP_MANAGERS
from hearth_testkit import Node


def transfer_flag(name: str, role: str = "kv_both", **fields: Any) -> list[str]:
    """Returns the flag for one connector."""
    return ["--kv-transfer-config", json.dumps({"kv_connector": name, "kv_role": role, **fields})]


def with_hearth(node: Node, flags: list[str], *options: str) -> list[str]:
    """Returns the flags that `hearth run` with these options makes of an engine's own."""
    program = Path(os.environ["HEARTHD"]).with_name("hearth")
    command = [program, "--addr", node.addr, "run", "--dry-run", "-o", "json", *options, "--", "vllm", "serve", *flags]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)["command"][2:]


def config_of(flags: list[str], model: Path | None = None) -> VllmConfig:
    """Returns the configuration of `vllm serve` with these flags."""
    common = ["--model", str(model or write_model("tiny")), "--skip-tokenizer-init", "--enforce-eager", "--dtype", "bfloat16"]
    return configure(EngineArgs.from_cli_args(_parser().parse_args([*common, *flags])))


@cache
def _parser() -> FlexibleArgumentParser:
    return EngineArgs.add_cli_args(FlexibleArgumentParser())


def scheduler_of(config: VllmConfig, layers: dict[str, Layer], tokens_max: int = 2_048) -> Scheduler:
    """Returns vLLM's scheduler, with its connectors, for layers whose pages have equal lengths."""
    (page_tokens,) = {spec_of(layer).block_size for layer in layers.values()}
    config.cache_config.block_size = page_tokens
    config.scheduler_config.async_scheduling = False
    if not HAS_GROUP_MANAGERS:
        config.cache_config.mamba_cache_mode = "align"
    plan, _ = caches_of(config, layers)
    plan.hash_block_size = plan.cache_hit_alignment_tokens = page_tokens
    config.model_config.max_model_len = tokens_max
    return Scheduler(config, plan, StructuredOutputManager(config), page_tokens, page_tokens)
