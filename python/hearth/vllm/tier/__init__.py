"""The `HearthTier` secondary tier, and the `OffloadingConnector` that passes requests to it.

vLLM's `OffloadingConnector` copies blocks from the GPU to a cache in host memory, in units that it calls *chunks*. A *secondary
tier* is a store below that cache. vLLM's scheduler submits *jobs* that move chunks between the host memory and the tier, and
polls for their results.
"""
