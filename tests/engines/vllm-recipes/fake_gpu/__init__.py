"""Engines of vLLM's CUDA build on the fake driver.

vLLM's core, scheduler, worker, model classes and cache are real, and so are Hearth's connector and nodes. No kernel of the
model runs: `runner.py` stamps and verifies the pages in its place. `patches.py` has all other differences from a real engine.
"""
