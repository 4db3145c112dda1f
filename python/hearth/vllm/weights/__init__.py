"""A running vLLM engine's weights: the calls that change them, and their parameter checksums."""
