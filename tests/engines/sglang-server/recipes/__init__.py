"""SGLang's scheduler and caches with the flags of published recipes, for models that a CPU cannot compute."""
