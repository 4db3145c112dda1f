"""The combinations of a model and flags with which the connector is tested.

*Source* of the recipes on a B300: the commonest combinations for agents in SemiAnalysisAI/InferenceX at 843c6254, below
`benchmarks/multi_node/srt-slurm-recipes`. Two of their settings have other names in the tested release: the variable
`VLLM_PREFIX_CACHE_RETENTION_INTERVAL` is a flag, and `use_fp4_indexer_cache` is a value of `indexer_kv_dtype`.
"""

from dataclasses import dataclass, replace

from fake_gpu.launcher import Gpu

H200 = Gpu("H200", compute_capability=90, memory_bytes=140 << 30)
B300 = Gpu("B300", compute_capability=103, memory_bytes=268 << 30)


@dataclass(frozen=True)
class Recipe:
    """How an engine is started."""

    model: str
    gpu: Gpu = H200
    parallelism: str = ""
    """The flags for the parallel sizes."""
    flags: str = ""
    """The other flags that affect the cache."""
    backend: str = ""
    """The attention backend; by default, vLLM selects one."""
    role: str = "both"
    """A `prefill` engine generates one token. A `decode` engine saves nothing, and loads what another engine has saved."""
    speculation: str = ""
    draft_tokens: int = 0
    draft_model: str = ""
    gpu_transport: str = "auto"
    first_prompt_tokens: int = 3_000
    """The least length of a conversation's first prompt, which must exceed a page."""


KIMI = Recipe(
    "moonshotai/Kimi-K3",
    B300,
    parallelism="-tp 8 -dcp 8",
    flags="--kv-cache-dtype fp8 --prefix-match-unit 128 --prefix-cache-retention-interval 0",
    backend="TOKENSPEED_MLA",
    first_prompt_tokens=22_000,
)
KIMI_DSPARK = replace(KIMI, speculation="dspark", draft_tokens=7, draft_model="Inferact/Kimi-K3-DSpark")
DEEPSEEK = Recipe(
    "deepseek-ai/DeepSeek-V4-Pro",
    B300,
    parallelism="-dp 8 -ep",
    flags="--kv-cache-dtype fp8 --block-size 256 --prefix-cache-retention-interval 32768 -ac.indexer_kv_dtype mxfp4",
    backend="FLASHINFER_MLA_SPARSE_DSV4",
    speculation="mtp",
    draft_tokens=3,
)
MINIMAX = Recipe(
    "nvidia/MiniMax-M3-NVFP4",
    B300,
    parallelism="-tp 2",
    flags="--kv-cache-dtype fp8 --block-size 128 -ac.indexer_kv_dtype fp8",
    backend="FLASHINFER",
    speculation="eagle3",
    draft_tokens=3,
    draft_model="Inferact/MiniMax-M3-EAGLE3-GQA",
)
QWEN_3_5 = Recipe("Qwen/Qwen3.5-397B-A17B", parallelism="-tp 8", flags="--kv-cache-dtype fp8")
QWEN_3_5_UNIT = replace(QWEN_3_5, flags="--kv-cache-dtype fp8 --prefix-match-unit 64")

RECIPES = {
    "kimi-pipeline-dspark": replace(KIMI_DSPARK, parallelism="-tp 8 -pp 2 -dcp 8"),
    "kimi-pipeline-plain": replace(KIMI, parallelism="-tp 8 -pp 2 -dcp 8"),
    "kimi-prefill": replace(KIMI_DSPARK, role="prefill", draft_tokens=4),
    "kimi-decode": replace(KIMI_DSPARK, role="decode"),
    "deepseek-v4-both": replace(DEEPSEEK, parallelism="-tp 8"),
    "deepseek-v4-prefill": replace(DEEPSEEK, role="prefill", draft_tokens=2),
    "deepseek-v4-decode": replace(DEEPSEEK, role="decode"),
    "minimax-prefill": replace(MINIMAX, role="prefill"),
    "minimax-decode-tp2": replace(MINIMAX, role="decode"),
    "minimax-decode-tp4": replace(MINIMAX, role="decode", parallelism="-tp 4"),
    "qwen3-small": Recipe("Qwen/Qwen3-0.6B", backend="FLASH_ATTN", first_prompt_tokens=500),
    # The first prompt fills a step, in which the activations need most memory.
    "qwen3-portable": Recipe(
        "Qwen/Qwen3-32B", parallelism="-tp 2", flags="--kv-cache-dtype fp8", gpu_transport="portable", first_prompt_tokens=8_200
    ),
    "qwen3.5-mtp": replace(QWEN_3_5, speculation="mtp", draft_tokens=2),
    "qwen3.5-unit": QWEN_3_5_UNIT,
    "qwen3.5-unit-mtp-portable": replace(QWEN_3_5_UNIT, speculation="mtp", draft_tokens=2, gpu_transport="portable"),
    "deepseek-r1": Recipe(
        "deepseek-ai/DeepSeek-R1",
        parallelism="-tp 8",
        flags="--kv-cache-dtype fp8",
        backend="FLASHMLA",
        speculation="mtp",
        draft_tokens=1,
    ),
    "gpt-oss": Recipe("openai/gpt-oss-120b", parallelism="-tp 8"),
}
QUICK_RECIPES = "kimi-prefill", "deepseek-v4-both", "minimax-decode-tp4"
"""The recipes of `make check`: states, windows and full attention, on one kind of GPU."""
