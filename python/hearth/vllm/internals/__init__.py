"""What the integration uses of vLLM beyond its interfaces for connectors and tiers, and all differences between its releases.

To support a new release, start here. The other modules import only those interfaces, and the classes of their arguments.
An interface is selected by what exists, because the version of a nightly build says nothing about its code. If the newer
name is missing, the older one is required, so that a further renaming raises an error.
"""
