"""An engine's loads, as decided by each request's `LoadMachine`."""
