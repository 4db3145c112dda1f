"""A hook for SGLang's `--forward-hooks` that computes NaN on demand, as with a faulty kernel."""

from collections.abc import Callable
from typing import Any

NAN_SUFFIX = [1] * 8
"""A pass whose input ends with these tokens computes NaN for all of its tokens, also the earlier ones."""
HOOKS = [{"target_modules": ["model.embed_tokens"], "hook_factory": f"{__name__}:create_hook"}]


def create_hook(_config: dict[str, Any]) -> Callable[..., None]:
    def miscompute(_module: Any, inputs: Any, output: Any) -> None:
        if inputs[0][-len(NAN_SUFFIX) :].tolist() == NAN_SUFFIX:
            output.fill_(float("nan"))

    return miscompute
