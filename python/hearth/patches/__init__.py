"""The engine internals that adapters use beyond the plug-in interface.

`table` lists every patch and private name, `entry` defines its entries and checks them, and `wrapping` applies patches.
"""
