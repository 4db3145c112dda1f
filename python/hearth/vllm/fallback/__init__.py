"""How an engine serves without the store if Hearth cannot run in it (INV-HARMLESS).

`neighbours` and `conflicts` list the connectors and settings with which Hearth cannot run. `startup` then removes Hearth from
the engine's configuration, and imports nothing from vLLM for that. If vLLM has not loaded Hearth's plugin, the connector
disables itself, or `no_connector` takes its place.
"""
