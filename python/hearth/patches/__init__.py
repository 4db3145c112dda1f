"""What the adapters use of an engine beyond its interface for plug-ins.

`table` lists every patch and private name, `entry` defines its entries and checks them, and `wrapping` applies patches.
"""
