"""A program with one vLLM engine and a tiny model, whose generated weights are the same in every run.

Usage: engine.py MODELS_FOLDER MODEL ENGINE_OPTIONS. `models.py` has the models. Each line of stdin is a list of token
ids, for which the program prints a line with the result. An empty list clears the engine's own cache.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from models import configuration

NEW_TOKENS = 16
WEIGHTS_FACTOR = 100


def make_answers_telling() -> None:
    """Changes vLLM's generated weights so that answers depend on the whole prompt, not only on the last token."""
    import torch
    from vllm.model_executor.model_loader import dummy_loader

    make_up = dummy_loader.initialize_single_dummy_weight

    def make_up_more(weight: torch.Tensor) -> None:
        make_up(weight)
        if weight.dim() == 1:
            weight.data.fill_(1)
        else:
            weight.data.mul_(WEIGHTS_FACTOR)

    dummy_loader.initialize_single_dummy_weight = make_up_more
    load = dummy_loader.DummyModelLoader.load_weights

    def load_decaying(loader: Any, model: torch.nn.Module, *arguments: Any) -> None:
        load(loader, model, *arguments)
        for name, weight in model.named_parameters():
            if name.endswith(".A"):
                # The states of Mamba 2 would grow without limit.
                weight.data.fill_(-1)

    dummy_loader.DummyModelLoader.load_weights = load_decaying


def write_model(folder: Path, name: str) -> str:
    """Writes the configuration of a model. Returns its path."""
    (folder / name).mkdir(parents=True, exist_ok=True)
    (folder / name / "config.json").write_text(json.dumps(configuration(name)))
    return str(folder / name)


def main(folder: Path, name: str, options: dict[str, Any]) -> None:
    # Redirect vLLM's own output, so that stdout has only the results.
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    model = write_model(folder, name)
    speculative = options.get("speculative_config", {})
    if "model" in speculative:
        speculative["model"] = write_model(folder, speculative["model"])

    from vllm import LLM, SamplingParams

    make_answers_telling()
    engine = LLM(
        model,
        load_format="dummy",
        skip_tokenizer_init=True,
        enforce_eager=True,
        disable_log_stats=False,
        max_num_seqs=8,
        **{"block_size": 32, "max_model_len": 4096, "dtype": "float32"} | options,
    )
    sampling = SamplingParams(temperature=0, max_tokens=NEW_TOKENS, ignore_eos=True, detokenize=False)
    answers.write(json.dumps("ready") + "\n")
    for line in sys.stdin:
        prompt, began = json.loads(line), time.monotonic()
        if not prompt:
            answers.write(json.dumps(engine.reset_prefix_cache()) + "\n")
            continue
        (output,) = engine.generate({"prompt_token_ids": prompt}, sampling, use_tqdm=False)
        counters = {metric.name: metric.value for metric in engine.get_metrics() if hasattr(metric, "value")}
        answer = {
            "tokens": list(output.outputs[0].token_ids),
            "cached": output.num_cached_tokens,
            "seconds": time.monotonic() - began,
            "counters": {name: value for name, value in counters.items() if "hearth" in name or "prefix" in name},
        }
        answers.write(json.dumps(answer) + "\n")
    engine.llm_engine.engine_core.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))
elif __name__ == "__mp_main__":
    # A worker in a separate process.
    make_answers_telling()
