"""The vLLM release, and what its settings imply."""

from importlib.util import find_spec

import vllm
from vllm.config import VllmConfig

from ...engine.interface import require_members
from ...engine.reports.compatibility import report_untested
from ...patches.table import VLLM_TOKEN_INPUTS

TESTED = "0.31.0", "0.32.0", "0.36.0"
"""The releases that the tests pin."""
WITHOUT_DRAFT_MODEL = {"ngram", "ngram_gpu", "suffix"}
"""Methods of speculative decoding whose drafts need no model."""


def check_release() -> None:
    """Logs a warning if this vLLM release is untested."""
    report_untested("vLLM", vllm.__version__, TESTED)


def model_runner(config: VllmConfig) -> int:
    """Returns which of vLLM's two model runners, 1 or 2, executes the steps in the workers.

    Since 0.34, only the second exists.
    """
    has_first_runner = find_spec("vllm.v1.worker.gpu_model_runner") is not None
    if has_first_runner and not config.use_v2_model_runner:
        return 1
    return 2


def hash_lookahead_tokens(config: VllmConfig) -> int:
    """Returns how many tokens after a block are included in its hash.

    Since 0.35, vLLM includes the tokens that a draft model for speculative decoding reads ahead. Earlier releases include none.
    """
    # A wrong default would affect only the router's predictions. `dropped_blocks` requires the name where outputs depend on
    # it.
    return getattr(config, "num_hash_lookahead_tokens", 0)


def dropped_blocks(config: VllmConfig) -> int:
    """Returns how many trailing blocks in a stored prefix must be computed instead of loaded: 0 or 1.

    With speculative decoding such as EAGLE, the draft model's cache in a block depends on the token after the block, which may
    differ in this prompt. Since 0.35 no block is dropped, because hashes include that token.
    """
    speculative = config.speculative_config
    if speculative is None:
        return 0
    if hasattr(speculative, "use_eagle_block_drop"):
        return 1 if speculative.use_eagle_block_drop() else 0
    require_members(VllmConfig, "num_hash_lookahead_tokens")
    return 0


def takes_all_device_memory(config: VllmConfig) -> bool:
    """Returns whether vLLM gives its cache all device memory that its own steps do not need.

    Releases without an extensible cache leave the memory beyond `--gpu-memory-utilization` free.
    """
    if not getattr(config.cache_config, "enable_extensible_kv_cache", False):
        return False
    return config.cache_config.gpu_memory_utilization in (None, 1)


def has_draft_model(config: VllmConfig) -> bool:
    """Returns whether the engine uses speculative decoding with a draft model, which has its own KV caches."""
    speculative = config.speculative_config
    return speculative is not None and speculative.method not in WITHOUT_DRAFT_MODEL


def numbers_media(config: VllmConfig) -> bool:
    """Returns whether vLLM identifies media by a counter, because it has no cache that would need their hashes."""
    return config.model_config.multimodal_config.mm_processor_cache_gb == 0 and not config.cache_config.enable_prefix_caching


def mark_as_offloading(connector: str) -> None:
    """Adds a connector to those from which the frontend expects no prompts from prefill engines."""
    VLLM_TOKEN_INPUTS.check()
    from vllm.renderers import online_renderer

    online_renderer._OFFLOAD_ONLY_CONNECTORS |= {connector}
