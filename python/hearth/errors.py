"""Exceptions for invalid arguments and configurations. A store failure is a cache miss and raises no exception."""

import builtins


class Error(Exception):
    """Base class for all errors in this package."""


class ConfigError(Error, ValueError):
    """An address, a deadline or a certificate is invalid."""


class RequestError(Error, ValueError):
    """Keys or options are invalid, such as a key with less than 8 or more than 64 bytes."""


class BufferError(Error, builtins.BufferError):
    """A buffer cannot be used: it is read-only, freed, not contiguous, or has the wrong size."""


class DeviceError(BufferError):
    """A buffer is on an unsupported device, on one without a driver, or not on the device that it names."""


class AccessError(Error, PermissionError):
    """The caller has no access to the namespace."""


class ClosedError(Error):
    """The client is closed."""
