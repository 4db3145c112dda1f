"""The vLLM internals that the integration uses beyond the connector and tier interfaces, and all differences between vLLM
releases.

To support a new release, start here. The other modules import only those interfaces, and their argument classes. An interface
is selected by what exists, because a nightly build's version does not identify its code. If the newer name is missing, the
older one is required, so that another rename raises an error.
"""
