"""The promises of agents' hints with vLLM."""

import json
import shlex
from pathlib import Path

from hint_scenarios import MODEL, HintScenarios
from server import Server

# A load that misses its deadline on a busy machine would look like an eviction.
LONG_DEADLINES = {"lookup_timeout_ms": 10_000, "load_timeout_ms": 10_000}


class TestHints(HintScenarios):
    engine_kind = "vllm"
    flush_path = "reset_prefix_cache"
    waits_for_other_engines = True
    requests_metric = "vllm:request_success_total"

    @staticmethod
    def start_engine(model: Path, log: Path, flags: list[str]) -> Server:
        index = flags.index("--kv-transfer-config") + 1
        config = json.loads(flags[index])
        config["kv_connector_extra_config"] |= LONG_DEADLINES
        flags[index] = json.dumps(config)
        options = ["--served-model-name", MODEL, "--max-num-seqs", "1"]
        # One thread suffices for the model, and several wait for each other on a busy machine.
        variables = {"VLLM_SERVER_DEV_MODE": "1", "OMP_NUM_THREADS": "1", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        return Server(model, log, shlex.join(flags), *options, **variables)
