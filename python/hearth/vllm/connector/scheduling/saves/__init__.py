"""An engine's saves, as decided by each request's `SaveMachine`."""
