"""Which blocks an engine may load and save. Adapters use `EngineIdentity`, which combines the other modules."""
