"""What Dynamo's router learns from workers with Hearth, and the chart's example for Dynamo's operator."""

import os
import random
import sys
from importlib.util import find_spec, module_from_spec
from pathlib import Path

import pytest
import yaml
from deployment import Deployment
from text_model import write_model

from hearth_testkit import start_node

PROMPT_TOKENS = 1_032
HOST_WEIGHT = 0.75
"""The credit that Dynamo's router gives to a block in host memory."""
# The workers' GPU caches hold two prompts.
SMALL_CACHE = ["--max-model-len=2048", "--num-gpu-blocks-override=70", "--worker-extension-cls=offloading_on_cpu.Extension"]


def test_the_router_credits_a_prompt_on_the_gpu_and_in_the_host_memory_above_hearth(tmp_path: Path, monkeypatch):
    monkeypatch.setenv("HEARTH_SOCKET_DIR", "off")
    write_model(tmp_path / "model")
    node = start_node(Path(os.environ["HEARTHD"]).resolve(), tmp_path / "node", nvme_capacity="0")
    dynamo = Deployment(tmp_path)
    try:
        dynamo.start(tmp_path / "model", node, "--host-memory=128MiB", engine_flags=SMALL_CACHE)
        old, *later = (random.choices(range(2, 258), k=PROMPT_TOKENS) for _ in range(5))
        for prompt in (old, *later):
            dynamo.complete(prompt, dynamo.workers[0])
        # The other worker's request gives the events of the first one time to arrive.
        assert dynamo.read_credited_share(random.choices(range(2, 258), k=PROMPT_TOKENS)) == 0
        assert dynamo.read_credited_share(later[-2]) > HOST_WEIGHT
        assert dynamo.read_credited_share(old) == pytest.approx(HOST_WEIGHT, abs=0.05)
    finally:
        dynamo.stop()
        node.kill()


def test_the_example_for_the_operator_has_only_fields_of_the_model_of_dynamo(monkeypatch):
    # The package of the planner would import its libraries for machine learning. The model needs only its constants.
    monkeypatch.setitem(sys.modules, "dynamo.planner", module_from_spec(find_spec("dynamo.planner")))
    from dynamo.profiler.utils.config import Config

    example = yaml.safe_load((Path(__file__).parents[3] / "deploy/chart/examples/dynamo.yaml").read_text())
    config = Config.model_validate(example)
    # The model admits any field. `tests/deploy` checks those of the pods against the schema of Kubernetes.
    templates = [component.podTemplate for component in config.spec.components]
    assert not any(part.model_extra for part in (config, config.metadata, config.spec, *config.spec.components, *templates))
