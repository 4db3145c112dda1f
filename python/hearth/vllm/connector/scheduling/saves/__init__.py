"""The saves of an engine, as the `SaveMachine` of each request decides them."""
