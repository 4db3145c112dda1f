"""vLLM's model runner, with steps that stamp and verify pages instead of running the model.

A step calls the connector in the order of the real one. Every request generates `SAMPLED_TOKEN`, and all drafts are rejected.
"""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch
from vllm.v1.core.sched.output import NewRequestData, SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.worker.gpu.model_runner import GPUModelRunner

from .launcher import SAMPLED_TOKEN
from .stamps import StampedLayer, hash_prefixes, stamped_layers


@dataclass
class RunningRequest:
    """What a worker knows about a request."""

    hashes: np.ndarray
    pages: list[list[int]]
    """The request's pages in each group of layers."""
    known_tokens: int
    step_tokens: range
    """The positions that the request's last step has computed."""
    reused_tokens: int
    reused_bytes: int = 0
    wrong_layers: list[str] = field(default_factory=list)
    """The layers in which a reused page had wrong bytes."""


class StampingRunner(GPUModelRunner):
    """Creates the model and the cache as vLLM does. Verifies the reused pages of each request in its first step."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.requests: dict[str, RunningRequest] = {}

    @cached_property
    def layers(self) -> list[StampedLayer]:
        return stamped_layers(self)

    def execute_model(self, plan: SchedulerOutput, *_: object) -> ModelRunnerOutput | None:
        self.kv_connector.handle_preemptions(plan)
        self._prepare_pages(plan)
        if plan.total_num_scheduled_tokens == 0:
            return self.kv_connector.no_forward(plan)

        self.kv_connector.pre_forward(plan)
        self._allocate_activations(plan.total_num_scheduled_tokens)
        cached = plan.scheduled_cached_reqs
        for name, new_pages in zip(cached.req_ids, cached.new_block_ids, strict=True):
            for group, pages in enumerate(new_pages or ()):
                self.requests[name].pages[group] += pages
        for new in plan.scheduled_new_reqs:
            self._add_request(new)
        for name, count in plan.num_scheduled_tokens.items():
            request = self.requests[name]
            first = request.step_tokens.stop
            request.step_tokens = range(first, min(first + count, request.known_tokens))

        self._compute(plan, [layer for layer in self.layers if not layer.is_draft])
        self.kv_connector.finish_forward()
        self._plan = plan
        return None

    def sample_tokens(self, *_: object) -> ModelRunnerOutput:
        plan = self._plan
        sampled = []
        for name in plan.num_scheduled_tokens:
            request = self.requests[name]
            tokens = [SAMPLED_TOKEN] if request.step_tokens.stop == request.known_tokens else []
            request.known_tokens += len(tokens)
            sampled.append(tokens)
        output = ModelRunnerOutput(list(plan.num_scheduled_tokens), sampled)
        # The sampler does not run, but the connector saves only if Hearth has hooked the method that would.
        if "sample" in vars(self):
            output.num_nans_in_logits = dict.fromkeys(output.req_ids, 0)
        has_drafter = self.speculator is not None
        output.kv_connector_output = self.kv_connector.post_forward(plan.finished_req_ids, defer_finalize=has_drafter)
        if has_drafter:
            self._compute(plan, [layer for layer in self.layers if layer.is_draft])
            self.kv_connector.finalize_step()
        return output

    @torch.inference_mode()
    def erase_cache(self) -> None:
        """Zeroes all pages, so that a page which a load omits cannot have the right stamps from an earlier request."""
        for pages in self._page_arrays:
            pages.zero_()

    def _add_request(self, new: NewRequestData) -> None:
        # With asynchronous scheduling, steps continue beyond the last token of the answer.
        later_tokens = new.sampling_params.max_tokens + self.vllm_config.max_concurrent_batches
        self.requests[new.req_id] = RunningRequest(
            hashes=hash_prefixes([*new.prefill_token_ids, *[SAMPLED_TOKEN] * later_tokens]),
            pages=[list(pages) for pages in new.block_ids],
            known_tokens=len(new.prefill_token_ids),
            step_tokens=range(new.num_computed_tokens),
            reused_tokens=new.num_computed_tokens,
        )

    def _compute(self, plan: SchedulerOutput, layers: list[StampedLayer]) -> None:
        # A kernel would follow the earlier work of its stream, and that of no other stream.
        torch.cuda.current_stream().synchronize()
        checkpoints = plan.mamba_prefill_checkpoints or {}
        for name in plan.num_scheduled_tokens:
            request = self.requests[name]
            first = request.step_tokens.start
            for layer in layers:
                pages = request.pages[layer.group]
                if first == request.reused_tokens and first > 0:
                    read_bytes, is_right = layer.read(pages, request.hashes, first)
                    request.reused_bytes += read_bytes
                    if not is_right:
                        request.wrong_layers.append(layer.name)
                layer.write(pages, request.hashes, first, request.step_tokens.stop)
                if name in checkpoints.get(layer.group, ()):
                    offset, page = checkpoints[layer.group][name]
                    layer.write_state(page, request.hashes, first + offset)

    @cached_property
    def _page_arrays(self) -> list[torch.Tensor]:
        """All memory of the cache, which the groups of layers share. *Shape* of each array: pages, bytes."""
        cache = self.extensible_kv_cache
        return [cache.buffer.segment_view(index).view(-1, stride) for index, stride in enumerate(cache.segment_strides)]

    def _prepare_pages(self, plan: SchedulerOutput) -> None:
        for pages in self._page_arrays:
            for page in plan.new_block_ids_to_zero or ():
                pages[page].zero_()
            for source, target in plan.kv_cache_block_copies or ():
                pages[target].copy_(pages[source])

    def _allocate_activations(self, tokens: int) -> None:
        """Allocates and frees an estimate of a layer's peak: two projections of its MLP, their product, and two hidden states."""
        model = self.model_config.hf_text_config
        mlp_size = getattr(model, "intermediate_size", None) or model.moe_intermediate_size * model.num_experts_per_tok
        width = 3 * mlp_size // self.parallel_config.tensor_parallel_size + 2 * model.hidden_size
        torch.empty((tokens, width), dtype=torch.bfloat16, device=self.device)

    # The other methods that would run the model.

    def profile_run(self, *_arguments: object, **_options: object) -> None:
        self._allocate_activations(self.max_num_tokens)

    def _dummy_run(self, *_arguments: object, **_options: object) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.empty(0), torch.empty(0)

    def _dummy_sampler_run(self, hidden_states: torch.Tensor) -> None:
        return None

    def capture_model(self) -> int:
        return 0

    def profile_cudagraph_memory(self) -> int:
        return 0

    def take_draft_token_ids(self) -> None:
        return None
