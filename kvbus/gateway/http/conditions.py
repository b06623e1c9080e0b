"""Conditional requests: the headers ``If-Match`` and ``If-None-Match``. Source: RFC 9110, section 13.

An AP keyspace cannot refuse an outdated write, so its causal context has a header of its own that promises no check.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from kvbus.gateway.http.operation import Kind, Parameter, matching

_TAG = r'(?:W/)?"[!#-~]*"'
_TAGS = matching(rf"\*|[ \t,]*{_TAG}(?:[ \t]*,[ \t,]*{_TAG})*[ \t,]*", "* or a list of ETags, each with its quotes")
# A read changes nothing, so a malformed tag is simply one that does not match.
_ANY_TEXT = Kind(lambda text: text.decode("latin-1"), "text", {"type": "string"})

IF_MATCH = Parameter(
    "If-Match", "header", _TAGS, "Write only if the key has one of these ETags, or with * if it exists (CP)."
)
CONTEXT = Parameter(
    "Kvbus-Context",
    "header",
    matching("ctx-(?:[0-9a-f]{2})*", "the Kvbus-Context of an earlier response", lambda text: bytes.fromhex(text[4:])),
    "Replace only the versions that the response with this context has covered. Other versions become siblings (AP).",
)
IF_NONE_MATCH = Parameter(
    "If-None-Match",
    "header",
    _TAGS,
    "Write only if the key has none of these ETags, or with * if it does not exist (CP).",
)
READ_CONDITIONS = (
    Parameter(IF_MATCH.name, "header", _ANY_TEXT, "Respond with 412 unless the key has one of these ETags, or *."),
    Parameter(IF_NONE_MATCH.name, "header", _ANY_TEXT, "Respond with 304 if the key has one of these ETags, or *."),
)


def context_text(ctx: bytes) -> str:
    """Return the value of ``Kvbus-Context``. It is never empty, because clients and proxies drop empty headers."""
    return f"ctx-{ctx.hex()}"


class Conditions(NamedTuple):
    """The conditions of a request. Each is the text of its header, or None."""

    if_match: str | None
    if_none_match: str | None

    @classmethod
    def of(cls, arguments: Mapping[str, str]) -> Conditions:
        return cls(arguments.get(IF_MATCH.name), arguments.get(IF_NONE_MATCH.name))

    def failed_header(self, tag: str | None, *, exists: bool) -> str | None:
        """Return the name of the first header whose condition is false for a key with this ETag, or None."""
        # A proxy that compresses a response weakens its tag, but the tag still names exactly one version. If-Match
        # therefore uses the weak comparison too.
        tags = [tag, f"W/{tag}"]
        if self.if_match is not None and not _matches(self.if_match, tags, exists):
            return IF_MATCH.name
        if self.if_none_match is not None and _matches(self.if_none_match, tags, exists):
            return IF_NONE_MATCH.name
        return None


def _matches(header: str, tags: list[str | None], exists: bool) -> bool:
    return exists if header == "*" else any(each in tags for each in re.findall(_TAG, header))
