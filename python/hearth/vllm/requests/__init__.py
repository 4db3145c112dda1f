"""The properties of a request that decide whether its blocks may be shared, and that vLLM's hashes do not cover."""
