"""Errors raised while decoding the on-disk formats."""


class FormatError(ValueError):
    """The bytes do not match the format in FORMATS.md."""


class VersionError(ValueError):
    """The bytes are intact, but a newer version of kvbus wrote them."""
