"""A class for vLLM's `--worker-extension-cls`, with which a test sends tensors to an engine as a trainer does."""

from typing import Any

from safetensors.torch import load_file


class TrainerExtension:
    """vLLM adds these methods to its workers."""

    def receive_tensors(self: Any, folder: str) -> None:
        """Replaces the weights. The directory stands in for the trainer's memory, and the engine does not learn its path."""
        self.reload_weights(weights_iterator=iter(load_file(f"{folder}/model.safetensors").items()))
