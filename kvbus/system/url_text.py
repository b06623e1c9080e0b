"""The form in which a URL may be shown."""


def without_user(url: str) -> str:
    """Return a URL with asterisks in place of its user and password. Any other text is returned unchanged."""
    scheme, separator, rest = url.partition("://")
    user, _, location = rest.rpartition("@")
    return f"{scheme}{separator}***@{location}" if user else url
