"""The connector's scheduler-side decisions and state."""
