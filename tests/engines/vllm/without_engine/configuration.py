"""The configuration of an engine, as far as the integration reads it."""

from collections.abc import Sequence
from types import SimpleNamespace

from huggingface_hub import ResolvedRevision
from transformers import LlamaConfig

COMMIT = "a" * 40


def served(
    dtype: str = "bfloat16",
    model: str = "hub/tiny",
    commit: str | None = COMMIT,
    hashing: str = "sha256",
    skipped: Sequence[str] = (),
) -> SimpleNamespace:
    """Returns the parts of an engine's configuration that the tier reads."""
    revision = ResolvedRevision(commit) if commit else None
    names = {"model": model, "model_weights": "", "revision": revision, "served_model_name": model}
    return SimpleNamespace(
        model_config=SimpleNamespace(**names, quantization=None, dtype=dtype, hf_config=LlamaConfig()),
        cache_config=SimpleNamespace(
            cache_dtype="auto", kv_cache_dtype_skip_layers=skipped, prefix_caching_hash_algo=hashing
        ),
        load_config=SimpleNamespace(load_format="auto", download_dir=None),
        speculative_config=None,
    )
