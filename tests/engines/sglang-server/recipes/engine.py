"""The first rank of an engine: SGLang's scheduler with its workers, pools, radix tree and HiCache, in a process of its own.

The model has no layers, and `CheckedCache` replaces its forward pass. The other ranks agree with this one in every collective
operation. A request ends with its first token, and a prefill engine sends its pages nowhere.
"""

import gc
import os
import time
import uuid
from array import array
from typing import Any
from unittest.mock import Mock, patch

import cpu_shim  # noqa: F401
import torch
import torch.distributed as dist
from sglang.srt.disaggregation.fake.conn import FakeKVManager
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.managers.scheduler import GenerationBatchResult, Scheduler
from sglang.srt.models.registry import ModelRegistry
from sglang.srt.runtime_context import SpawnRanks, get_context, override_platform, publish
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import PortArgs, prepare_server_args
from sglang.srt.speculative.eagle_info import EagleDraftInput
from sglang.srt.speculative.eagle_worker_v2 import EagleDraftWorker, EAGLEWorkerV2
from sglang_passes import logits, run_forward_pass
from torch.testing._internal.distributed.fake_pg import FakeStore

from hearth.sglang.hicache.host_pool import key_of
from hearth.sglang.weights import changes as weight_changes
from hearth.sglang.weights.parameters import ReportBoard

from .checked_cache import CheckedCache

REQUEST_SECONDS_MAX = 120
GPU_GIB = 180
ARCHITECTURES = """DeepseekV4ForCausalLM DeepseekV4ForCausalLMNextN GlmMoeDsaForCausalLM GlmMoeDsaForCausalLMNextN
    Qwen3_5MoeForConditionalGeneration Qwen3_5ForCausalLMMTP""".split()


class EmptyModel(torch.nn.Module):
    """A model without layers. SGLang derives the caches from the model's configuration."""

    def __init__(self, config: Any, **_: Any) -> None:
        super().__init__()
        self.config = config

    def load_weights(self, weights: Any) -> None:
        pass


class RecipeEngine(Scheduler):
    """A scheduler whose event loop runs only while it has work."""

    def __init__(self, flags: list[str]) -> None:
        # This process is a fork of one that has imported the module earlier.
        weight_changes.STARTED_NS = time.time_ns()
        # SGLang collects garbage at its start, which would copy all inherited objects.
        gc.freeze()
        torch.set_num_threads(1)
        _remove_models()
        _imitate_gpu()
        _imitate_other_ranks()
        arguments = prepare_server_args(flags)
        with override_platform(is_sm100=True):
            publish(arguments, role="scheduler", ranks=SpawnRanks(world_rank=0, dp_rank=0, gpu_id=0))
        # SGLang offers this backend only to decode engines.
        FakeKVManager.deferred_bootstrap = None
        get_context().override("test", disaggregation_transfer_backend="fake")
        super().__init__(arguments, PortArgs.init_new(arguments))
        self._cache = CheckedCache(self)
        self.model_worker.forward_batch_generation = self._forward

    def serve(self, prompt: list[int]) -> tuple[int, int]:
        """Serves a prompt, and waits for its saves. Returns the tokens from the engine's own caches and those from Hearth."""
        sampling = SamplingParams(max_new_tokens=1, temperature=0)
        sampling.normalize(None)
        request = TokenizedGenerateReqInput(
            rid=uuid.uuid4().hex,
            input_ids=array("q", prompt),
            sampling_params=sampling,
            bootstrap_host="localhost",
            bootstrap_room=0,
            stream=False,
            return_logprob=False,
            logprob_start_len=-1,
            top_logprobs_num=0,
            **dict.fromkeys(("input_text", "input_embeds", "mm_inputs", "token_type_ids", "token_ids_logprob")),
        )
        self.process_input_requests([request])
        self._deadline = time.monotonic() + REQUEST_SECONDS_MAX
        self.gracefully_exit = False
        self.run_event_loop()

        served = self._last_request
        assert served.rid == request.rid and served.output_ids
        return served.cached_tokens - served.cached_tokens_storage, served.cached_tokens_storage

    def forget(self) -> None:
        """Empties the engine's own caches."""
        assert self.flush_cache()
        self._cache.erase()

    def lose_first_page(self) -> None:
        """Removes the first page of the last prompt from Hearth, in all pools."""
        tree, node = self.tree_cache.tree_core, self._last_request.last_node
        hashes = tree.get_prefix_hash_values(node) + tree.get_hash_values(node)
        removals = []
        for pool in self.tree_cache.cache_controller.storage_backend._pools.values():
            for client in pool.clients:
                removals += client.remove([key_of(hashes[0])], deadline_ms=1_000 * REQUEST_SECONDS_MAX)
        assert any(removals)

    def on_idle(self) -> None:
        super().on_idle()
        assert time.monotonic() < self._deadline, "the request has not ended in time"
        self.gracefully_exit = self.is_fully_idle()
        time.sleep(0.005)

    def init_all_attention_backends(self) -> None:
        self.tp_worker.model_runner.attn_backend = None

    def init_all_cuda_graphs(self) -> None:
        pass

    def _forward(self, batch: Any, **_: Any) -> GenerationBatchResult:
        self._cache.compute(batch)
        (self._last_request,) = batch.reqs
        token = torch.tensor([100])
        run_forward_pass(logits(1.0))
        result = GenerationBatchResult(logits_output=LogitsProcessorOutput(next_token_logits=None), next_token_ids=token)
        if self.draft_worker:
            hidden_states = torch.zeros(1, self.model_config.spec_hidden_size)
            result.next_draft_input = EagleDraftInput(
                topk_p=torch.ones(1, 1), topk_index=token[None], hidden_states=hidden_states, bonus_tokens=token
            )
        return result


def _remove_models() -> None:
    ModelRegistry.models.update(dict.fromkeys(ARCHITECTURES, EmptyModel))
    ModelRegistry._default_models_loaded = True
    EagleDraftWorker.init_lm_head = Mock()
    EAGLEWorkerV2.spec_v2_attn_backends = ()


def _imitate_gpu() -> None:
    """Lets SGLang accept the flags of the recipes, which are for Blackwell."""
    torch.cuda.get_device_capability = Mock(return_value=(10, 0))
    patch("sglang.srt.arg_groups.mamba_hook._platform_supports_mamba_cache_extra_buffer").start()
    # On a CPU, SGLang would choose another format for fp8.
    patch("sglang.srt.mem_cache.kv_cache_configurator.current_platform.is_cpu", return_value=False).start()
    patch("sglang.srt.mem_cache.kv_cache_configurator.get_available_gpu_memory", return_value=GPU_GIB).start()
    patch("sglang.srt.mem_cache.allocation.support_triton", return_value=False).start()
    patch("sglang.srt.mem_cache.memory_pool.copy_all_layer_kv_cache_func").start()


def _imitate_other_ranks() -> None:
    """Selects PyTorch's fake backend, whose collective operations return the values of this rank."""
    init_process_group, new_group = dist.init_process_group, dist.new_group
    dist.init_process_group = lambda world_size, **_: init_process_group("fake", world_size=world_size, rank=0, store=FakeStore())
    dist.new_group = lambda ranks, **_: new_group(ranks, backend="fake")
    dist.monitored_barrier = Mock()
    ReportBoard.of_engine = lambda _: ReportBoard(dist.HashStore(), rank=0, rank_count=1)
    patch("sglang.srt.distributed.device_communicators.pynccl.PyNcclCommunicator", return_value=None).start()
    # SGLang would wait for the other ranks in shared memory, and demand a NUMA node for each.
    os.environ["SGLANG_USE_MESSAGE_QUEUE_BROADCASTER"] = "0"
    os.environ["SGLANG_OPT_SCHEDULER_SHM_SYNC"] = "0"
    patch("sglang.srt.distributed.bootstrap._bind_threads_if_cpu").start()
