"""Request inputs that need care with a store, and the properties that vLLM's hashes do not cover."""
