"""The secondary tier `HearthTier`, and the `OffloadingConnector` that passes requests to it."""
