"""An engine's cache on its device: indexed copies with PyTorch, and the GPU transport with its self-test."""
