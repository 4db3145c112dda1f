"""The weights of a running vLLM: the calls that change them, and the checksums of their parameters."""
