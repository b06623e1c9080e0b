"""The declaration of an HTTP operation. Routing, argument checks and the OpenAPI description all follow from it."""

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from encodings import normalize_encoding
from encodings.aliases import aliases
from typing import Any, Literal, NamedTuple
from urllib.parse import unquote_to_bytes

from starlette.requests import Request
from starlette.responses import Response

from kvbus.errors import BadRequest
from kvbus.gateway.http.responses import Refused
from kvbus.gateway.users import User

Schema = Mapping[str, object]
"""A JSON Schema."""
_INTEGER = re.compile(rb"-?[0-9]{1,20}")
_CONDITIONS = ("If-Match", "If-None-Match", "If-Unmodified-Since", "Kvbus-Context")
_FLAGS = {b"true": True, b"1": True, b"": True, b"false": False, b"0": False}
_NO_CODING = frozenset({"", "identity", "none", "binary", "7bit", "8bit"})
# Python's codecs for compression and for base64 have names that end in "_codec".
_CHARACTER_SETS = frozenset(name for pair in aliases.items() if not pair[1].endswith("_codec") for name in pair)


@dataclass(frozen=True, slots=True)
class Kind:
    """The type of a parameter. ``parse`` returns None for a value that is not what ``expected`` describes."""

    parse: Callable[[bytes], object]
    expected: str
    schema: Schema


def integer(lowest: int, highest: int) -> Kind:

    def parse(text: bytes) -> int | None:
        return int(text) if _INTEGER.fullmatch(text) and lowest <= int(text) <= highest else None

    schema = {"type": "integer", "minimum": lowest, "maximum": highest}
    return Kind(parse, f"an integer from {lowest} to {highest}", schema)


def matching(pattern: str, expected: str, convert: Callable[[str], object] = str) -> Kind:
    compiled = re.compile(pattern.encode())

    def parse(text: bytes) -> object:
        return convert(text.decode()) if compiled.fullmatch(text) else None

    return Kind(parse, expected, {"type": "string", "pattern": f"^(?:{pattern})$"})


def one_of(*names: str) -> Kind:
    choices = {name.encode(): name for name in names}
    return Kind(choices.get, " or ".join(names), {"type": "string", "enum": list(names)})


def byte_string(shortest: int, longest: int) -> Kind:
    return Kind(
        lambda text: text if shortest <= len(text) <= longest else None,
        f"{shortest} to {longest} bytes long",
        {"type": "string", "minLength": shortest, "maxLength": longest},
    )


FLAG = Kind(lambda text: _FLAGS.get(text.lower()), "true or false", {"type": "boolean"})
NAME = Kind(lambda text: text.decode(errors="replace") or None, "a name", {"type": "string", "minLength": 1})


class Parameter(NamedTuple):
    """One argument of an operation. ``location`` has the meaning of ``in`` in OpenAPI."""

    name: str
    location: Literal["path", "query", "header"]
    kind: Kind
    description: str
    is_required: bool = False


class Call(NamedTuple):
    """A request whose user and arguments have been checked. ``arguments`` has only the parameters that were given."""

    request: Request
    user: User
    arguments: Mapping[str, Any]

    def options(self, *parameters: Parameter) -> dict[str, Any]:
        """Return the keyspace and the given ``parameters`` as options of a client call."""
        names = ("keyspace", *(parameter.name for parameter in parameters))
        return {name: self.arguments[name] for name in names if name in self.arguments}


class Reply(NamedTuple):
    """One documented response. ``schema`` names the schema of its JSON form."""

    status: int
    description: str
    media_types: Sequence[str] = ()
    schema: str = ""
    headers: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class Operation:
    """An operation of the API. A parameter ``{key}`` at the end of ``path`` may contain slashes."""

    name: str
    method: str
    path: str
    handle: Callable[[Call], Awaitable[Response]]
    summary: str
    parameters: Sequence[Parameter] = ()
    replies: Sequence[Reply] = ()
    has_body: bool = False

    def match(self, raw_path: bytes) -> dict[str, bytes] | None:
        """Return the path's parameters, or None if the path belongs to another operation."""
        template = self.path.split("/")
        # Split before decoding, because a name or a key may contain an encoded slash.
        segments = raw_path.split(b"/", len(template) - 1 if template[-1] == "{key}" else -1)
        if len(segments) != len(template):
            return None
        values: dict[str, bytes] = {}
        for expected, segment in zip(template, segments, strict=True):
            if expected.startswith("{"):
                values[expected[1:-1]] = unquote_to_bytes(segment)
            elif expected.encode() != segment:
                return None
        return values

    def parse(self, request: Request, path: Mapping[str, bytes]) -> dict[str, object]:
        """Return the arguments of a request."""
        query = self._query(request.scope["query_string"])
        arguments: dict[str, object] = {}
        for name, location, kind, _, is_required in self.parameters:
            if location == "header":
                lines = request.headers.getlist(name)
                text = ", ".join(lines).encode("latin-1") if lines else None
            else:
                text = (path if location == "path" else query).get(name)
            if text is None and not is_required:
                continue
            arguments[name] = None if text is None else kind.parse(text)
            if arguments[name] is None:
                raise BadRequest(f"{name} must be {kind.expected}")
        for name in _CONDITIONS if self.method != "GET" else ():
            if name in request.headers and name not in arguments:
                raise BadRequest(f"{self.method} {self.path} cannot check {name}; leave the header out")
        return arguments

    async def check_body(self, request: Request) -> None:
        """Reject a body that the operation would ignore or misread."""
        headers = request.headers
        if not self.has_body:
            # Some clients announce chunks even for an empty body.
            first_chunk = await anext(request.stream()) if "transfer-encoding" in headers else b""
            if first_chunk or int(headers.get("content-length", 0)):
                raise BadRequest(f"{self.method} {self.path} takes no body; give its parameters in the query string")
        elif "content-range" in headers:
            raise BadRequest("a value cannot be written in parts; send the whole value without Content-Range")
        elif any(map(_is_content_coding, ",".join(headers.getlist("content-encoding")).split(","))):
            message = "the gateway does not decode values; leave out Content-Encoding to store the body as it is"
            raise Refused(415, "unsupported", message, {"accept-encoding": "identity"})

    def _query(self, query_string: bytes) -> dict[str, bytes]:
        known = [parameter.name for parameter in self.parameters if parameter.location == "query"]
        values: dict[str, bytes] = {}
        for pair in filter(None, query_string.replace(b"+", b" ").split(b"&")):
            raw_name, _, value = pair.partition(b"=")
            name = unquote_to_bytes(raw_name).decode(errors="replace")
            if name not in known:
                raise BadRequest(f"the parameter {name[:40]!r} is unknown here; valid: {', '.join(known) or 'none'}")
            if name in values:
                raise BadRequest(f"the parameter {name} is repeated; give it once")
            values[name] = unquote_to_bytes(value)
        return values


def _is_content_coding(text: str) -> bool:
    """Return whether an item of ``Content-Encoding`` needs decoding. Some clients name a character set by mistake."""
    name = normalize_encoding(text.lower())
    return name not in _NO_CODING and name not in _CHARACTER_SETS
