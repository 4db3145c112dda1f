"""How an engine serves without the store if Hearth cannot run in it (INV-HARMLESS).

`neighbours` and `conflicts` name the connectors and the settings beside which Hearth cannot run. `startup` then removes Hearth
from the engine's configuration, and imports nothing of vLLM for that. If vLLM has not loaded Hearth's plugin, the connector
turns itself off, or `no_connector` takes its place.
"""
