"""The loads of an engine, as the `LoadMachine` of each request decides them."""
