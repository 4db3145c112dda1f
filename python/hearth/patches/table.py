"""Every function of an engine that an adapter wraps, and every private name that it uses.

`docs/internals/adapters.md` shows this table, and `python/tests/engines/test_patches.py` fails for a use that it lacks.
"""

from .entry import Entry, Name, Reason

# vLLM

_CORE = "vllm.v1.engine.core:EngineCore"

VLLM_RESETS = Entry(
    Reason.CONTROL_CALLS,
    "A reset first ends the loads, and takes their pages.",
    patches=(Name(f"{_CORE}.reset_prefix_cache"),),
)

# SGLang
