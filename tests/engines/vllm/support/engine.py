"""A program with one vLLM engine and a tiny model, whose generated weights are the same in every run.

Usage: engine.py MODELS_FOLDER MODEL ENGINE_OPTIONS. `models.py` has the models. Each line of stdin is a list of token
ids, for which the program prints a line with the result. An empty list clears the engine's own cache. An object is a batch
for `serve_batch`. With the option `model_folder`, the engine serves that checkpoint instead of generated weights.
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
HANG_SECONDS = 240
"""Time without any new token after which the remaining requests of a batch count as unanswered."""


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
            elif name.endswith("bias") and type(model).__name__ == "GptOssForCausalLM":
                # The biases of its many layers would outweigh the prompt.
                weight.data.zero_()

    dummy_loader.DummyModelLoader.load_weights = load_decaying


def allow_pipeline_stages() -> None:
    """vLLM for CPUs allocates the inputs of later stages only while it compiles the model, which these engines skip."""
    from vllm.v1.worker.cpu_model_runner import CPUModelRunner

    gather = CPUModelRunner.sync_and_gather_intermediate_tensors

    def allocate_and_gather(runner: CPUModelRunner, *arguments: Any, **options: Any) -> Any:
        if runner.intermediate_tensors is None:
            runner.intermediate_tensors = runner.model.make_empty_intermediate_tensors(
                runner.max_num_tokens, runner.model_config.dtype, runner.device
            )
        return gather(runner, *arguments, **options)

    CPUModelRunner.sync_and_gather_intermediate_tensors = allocate_and_gather


def write_model(folder: Path, name: str) -> str:
    """Writes the configuration of a model. Returns its path."""
    (folder / name).mkdir(parents=True, exist_ok=True)
    # Another engine may be reading the file.
    written = folder / name / f".{os.getpid()}"
    written.write_text(json.dumps(configuration(name)))
    written.replace(folder / name / "config.json")
    return str(folder / name)


def counters_of(engine: Any) -> dict[str, float]:
    """Returns the counters of Hearth and of the engine's own cache."""
    metrics = (metric for metric in engine.get_metrics() if hasattr(metric, "value"))
    return {metric.name: metric.value for metric in metrics if "hearth" in metric.name or "prefix" in metric.name}


def serve_batch(
    engine: Any, prompts: list[list[int]], aborts: dict[str, int], new_tokens: int, salt: str | None
) -> dict[str, Any]:
    """Serves prompts at the same time. `aborts` has the step at which a request is aborted, by its index. Requests with a
    new `salt` find no block anywhere.

    Returns the tokens of each answer, the number of unanswered requests, and the pages that are in use afterwards.
    """
    from vllm import SamplingParams

    sampling = SamplingParams(temperature=0, max_tokens=new_tokens, ignore_eos=True, detokenize=False)
    front = engine.llm_engine
    core = engine.llm_engine.engine_core.engine_core
    for index, prompt in enumerate(prompts):
        request: dict[str, Any] = {"prompt_token_ids": prompt}
        if salt:
            request["cache_salt"] = salt
        front.add_request(str(index), request, sampling)

    tokens: list[list[int] | None] = [None] * len(prompts)
    end = time.monotonic() + HANG_SECONDS
    steps = 0
    while core.scheduler.has_requests() and time.monotonic() < end:
        aborted = [index for index, step in aborts.items() if step == steps]
        if aborted:
            front.abort_request(aborted)
        for output in front.step():
            end = time.monotonic() + HANG_SECONDS
            if output.finished:
                tokens[int(output.request_id)] = list(output.outputs[0].token_ids)
        steps += 1

    pool = core.scheduler.kv_cache_manager.block_pool
    return {
        "tokens": tokens,
        "unanswered": sum(answer is None and str(index) not in aborts for index, answer in enumerate(tokens)),
        # Page 0 is never free.
        "used_pages": pool.num_gpu_blocks - 1 - pool.get_num_free_blocks(),
        "counters": counters_of(engine),
    }


def main(folder: Path, name: str, options: dict[str, Any]) -> None:
    # Redirect vLLM's own output, so that stdout has only the results.
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    checkpoint = options.pop("model_folder", None)
    model = checkpoint or write_model(folder, name)
    speculative = options.get("speculative_config", {})
    if "model" in speculative:
        speculative["model"] = write_model(folder, speculative["model"])

    from vllm import LLM, SamplingParams

    make_answers_telling()
    defaults = {"block_size": 32, "max_model_len": 4096, "dtype": "float32", "max_num_seqs": 8, "enforce_eager": True}
    load_format = "auto" if checkpoint else "dummy"
    engine = LLM(model, load_format=load_format, skip_tokenizer_init=True, disable_log_stats=False, **defaults | options)
    sampling = SamplingParams(temperature=0, max_tokens=NEW_TOKENS, ignore_eos=True, detokenize=False)
    answers.write(json.dumps("ready") + "\n")
    for line in sys.stdin:
        prompt = json.loads(line)
        began = time.monotonic()
        if not prompt:
            answers.write(json.dumps(engine.reset_prefix_cache()) + "\n")
            continue
        if isinstance(prompt, dict):
            answers.write(json.dumps(serve_batch(engine, **prompt)) + "\n")
            continue
        (output,) = engine.generate({"prompt_token_ids": prompt}, sampling, use_tqdm=False)
        answer = {
            "tokens": list(output.outputs[0].token_ids),
            "cached": output.num_cached_tokens,
            "seconds": time.monotonic() - began,
            "counters": counters_of(engine),
        }
        answers.write(json.dumps(answer) + "\n")
    engine.llm_engine.engine_core.shutdown()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))
elif __name__ == "__mp_main__":
    # A worker in a separate process.
    make_answers_telling()
    allow_pipeline_stages()
