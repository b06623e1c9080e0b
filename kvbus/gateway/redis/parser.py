"""The request parser, which accepts RESP arrays of strings and inline commands.

hiredis decodes the arrays. It was written for replies, so it accepts any nesting, and it allocates memory for as many
items as a header announces. The parser therefore feeds it piece by piece, and ends each piece before the next byte that
could start such a header. If hiredis has consumed all earlier bytes, that byte does start a header, which the parser
checks first. Otherwise the byte is part of a string, and the parser skips the rest of that string by its length, so
that the cost does not depend on the content.
"""

import re
from typing import Literal

import hiredis

from kvbus.errors import KvbusError
from kvbus.gateway.redis.replies import encode

MAX_ARGUMENTS = 32_768
MAX_REQUEST_BYTES = 2 << 20
MAX_INLINE_BYTES = 64 << 10

_ARRAY = ord("*")
_AGGREGATES = b"*%~>|"
_ARRAY_HEADER = re.compile(rb"\*(0|-?[1-9][0-9]{0,18})\r\n")
_LONGEST_HEADER = 23
_SEARCH_BYTES = 1024
"""A piece ends after this many searched bytes, so that the rest of a long string is skipped without a search."""
# An aggregate, or a string of 10,000 bytes or more. A pattern that starts with one class is searched much faster.
_POSSIBLE_HEADER = re.compile(rb"[*%~>|$](?:(?<=\$)[0-9]{5}|(?<!\$)(?![^-+0-9]))")
_COMMON_HEADERS = frozenset(b"*%d\r\n" % count for count in range(1, 10))
_STRING_HEADER = re.compile(rb"\$([0-9]{1,19})")
_WHOLE_STRING_HEADER = re.compile(rb"\$(0|[1-9][0-9]{0,18})\r\n")
_RUN_LENGTH = 64
_ONE_DIGIT_STRING = b"|".join(rb"%d\r\n%b" % (size, b"." * (size + 2)) for size in range(10))
_RUN_OF_STRINGS = re.compile(rb"(?:\$(?:%b)){%d}" % (_ONE_DIGIT_STRING, _RUN_LENGTH), re.DOTALL)
"""The requests with the most arguments consist of strings below ten bytes, which are discarded in runs."""
_HTTP = re.compile(rb"\S+ [/*]\S* HTTP/[0-9]|post\s|host:", re.IGNORECASE)
_CONTROL_CHARACTER = re.compile(rb"[\x00-\x08\x0e-\x1f]")
_WORD = re.compile(rb"""\s*+(?!\Z)([^\s"']*+)(?:"((?:[^"\\]|\\.)*+)"|'((?:\\'|[^'])*+)')?(?!\S)""", re.DOTALL)
_ESCAPE = re.compile(rb"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(KvbusError):
    """A client sent bytes that are not a request or that exceed a limit."""


class RequestTooLarge(ProtocolError):
    """An array exceeds a limit. The parser discards the rest of it, so the connection may stay open."""


class RequestParser:
    """Splits the bytes of one connection into requests. It cannot be used after an error but ``RequestTooLarge``."""

    def __init__(self) -> None:
        self._reader = hiredis.Reader()
        self._buffer = b""
        self._position = 0
        # The number of bytes of the current request that hiredis has received.
        self._fed = 0
        # While a request is incomplete, the position of its first argument that has not been skipped.
        self._next_argument: int = 0
        # The number of arguments from ``_next_argument`` on.
        self._arguments_left = 0
        self._is_discarding = False
        self.request_bytes = 0
        """The size of the request that ``next_request`` returned last."""

    @property
    def buffered_bytes(self) -> int:
        return len(self._buffer) - self._position

    def feed(self, data: bytes) -> None:
        # An argument's header may be incomplete, so its start is kept.
        dropped = max(0, self._position - _LONGEST_HEADER) if self._fed else self._position
        self._buffer = self._buffer[dropped:] + data
        self._position -= dropped
        self._next_argument -= dropped

    def next_request(self, max_bytes: int = MAX_REQUEST_BYTES) -> list[bytes] | None:
        """Return the arguments of the next request, or None if it is incomplete. An empty request has no arguments.

        Raises:
            ProtocolError: The input is malformed, or the request exceeds a limit.
        """
        if self._is_discarding and not self._discard():
            return None
        buffer, reader = self._buffer, self._reader
        while (start := self._position) < (end := len(buffer)):
            search_from = start + 1
            if self._fed:
                search_from = max(search_from, self._next_argument)
                if not reader.has_data():
                    self._check_argument_header(max_bytes)
            elif buffer[start : start + 4] not in _COMMON_HEADERS:
                if buffer[start] != _ARRAY:
                    return self._inline_request(min(max_bytes, MAX_INLINE_BYTES))
                if (header := self._array_header()) is None:
                    return None
                if int(header[1]) <= 0:
                    self._position = header.end()
                    return []
            if end > search_from + _SEARCH_BYTES:
                end = search_from + _SEARCH_BYTES
            if following := _POSSIBLE_HEADER.search(buffer, search_from, end):
                end = following.start()
            reader.feed(buffer[start:end])
            self._position = end
            self._fed += end - start
            try:
                request: list[bytes] | Literal[False] = reader.gets()
                # Joining is the quickest check that all items are strings.
                size = self._fed if request is False else len(b"".join(request))
            except hiredis.ProtocolError, TypeError, ValueError:
                raise ProtocolError("a request must be an array of bulk strings") from None
            if request is not False:
                if reader.has_data():
                    self._take_back_surplus(request, start)
                self.request_bytes, self._fed = size, 0
                if size > max_bytes:
                    raise _too_large(max_bytes)
                return request
            if self._fed == end - start:
                self._next_argument = buffer.index(b"\n", start) + 1
                self._arguments_left = int(buffer[start + 1 : self._next_argument])
            self._skip_arguments()
            if size > max_bytes:
                self._begin_discarding()
                raise _too_large(max_bytes)
        return None

    def _check_argument_header(self, max_bytes: int) -> None:
        if self._buffer[self._position] in _AGGREGATES:
            raise ProtocolError("a request must be an array of bulk strings, without nesting")
        if (header := _STRING_HEADER.match(self._buffer, self._position)) and int(header[1]) > max_bytes:
            self._begin_discarding()
            raise _too_large(max_bytes)

    def _begin_discarding(self) -> None:
        self._is_discarding, self._fed, self._reader = True, 0, hiredis.Reader()
        self._position = max(0, min(self._next_argument, len(self._buffer)))

    def _discard(self) -> bool:
        """Skip the arguments of a refused request as they arrive, and return whether its end has been reached."""
        buffer, start, left = self._buffer, self._next_argument, self._arguments_left
        # The position is negative if ``feed`` has dropped an item that was not a bulk string.
        while left and start >= 0 and (header := _WHOLE_STRING_HEADER.match(buffer, start)):
            if left % _RUN_LENGTH == 0 and (run := _RUN_OF_STRINGS.match(buffer, start)):
                start, left = run.end(), left - _RUN_LENGTH
            else:
                start, left = header.end() + int(header[1]) + 2, left - 1
        if left and (start < 0 or len(buffer) - start >= _LONGEST_HEADER or b"\n" in buffer[start:]):
            raise ProtocolError("a request must be an array of bulk strings")
        self._position, self._next_argument, self._arguments_left = min(start, len(buffer)), start, left
        self._is_discarding = left > 0 or start > len(buffer)
        return not self._is_discarding

    def _skip_arguments(self) -> None:
        """Move ``_next_argument`` past the strings whose headers hiredis has begun to read."""
        while 0 <= self._next_argument < self._position and (
            header := _WHOLE_STRING_HEADER.match(self._buffer, self._next_argument)
        ):
            self._next_argument = header.end() + int(header[1]) + 2
            self._arguments_left -= 1

    def _array_header(self) -> re.Match[bytes] | None:
        """Check the header of the next request, and return None if it is incomplete."""
        header = _ARRAY_HEADER.match(self._buffer, self._position)
        if header is None and (self.buffered_bytes >= _LONGEST_HEADER or b"\n" in self._buffer[self._position :]):
            raise ProtocolError("invalid multibulk length")
        if header is not None and int(header[1]) > MAX_ARGUMENTS:
            self._next_argument, self._arguments_left = header.end(), int(header[1])
            self._begin_discarding()
            raise RequestTooLarge(f"a request may have {MAX_ARGUMENTS} arguments; send several smaller requests")
        return header

    def _take_back_surplus(self, request: list[bytes], start: int) -> None:
        """Move back to the end of ``request``, after hiredis was also fed the inline command that follows it."""
        packed = encode(request, is_resp3=False)
        end = self._position - (self._fed - len(packed))
        if not start < end < self._position or not packed.endswith(self._buffer[start:end]):
            raise ProtocolError("a request must be an array of bulk strings")
        self._position, self._reader = end, hiredis.Reader()

    def _inline_request(self, max_bytes: int) -> list[bytes] | None:
        start = self._position
        end = self._buffer.find(b"\n", start, start + max_bytes)
        line = self._buffer[start : start + max_bytes if end < 0 else end]
        # A web page can make a browser send HTTP or a TLS handshake to this port, with commands hidden in later lines.
        if _CONTROL_CHARACTER.search(line):
            raise ProtocolError("this port expects the Redis protocol; check the client's address and TLS setting")
        if end < 0:
            if len(line) == max_bytes:
                raise ProtocolError(f"an inline request may have {max_bytes} bytes; send it as a RESP array")
            return None
        if _HTTP.match(line):
            raise ProtocolError("this port does not serve HTTP; use the address of kvbus gateway --http")
        self._position, self.request_bytes = end + 1, len(line)
        return _split_words(line)


def _too_large(max_bytes: int) -> ProtocolError:
    if max_bytes < MAX_REQUEST_BYTES:
        return ProtocolError(f"a request may have {max_bytes} bytes before authentication; send AUTH first")
    return RequestTooLarge(f"a request may have {max_bytes} bytes, and each value is limited by value_bytes")


def _split_words(line: bytes) -> list[bytes]:
    """Split an inline command by the quoting rules of redis-cli."""
    words: list[bytes] = []
    position = 0
    while word := _WORD.match(line, position):
        bare, double_quoted, single_quoted = word.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescape, double_quoted) + single_quoted.replace(b"\\'", b"'"))
        position = word.end()
    if line[position:].strip():
        raise ProtocolError("unbalanced quotes in request")
    return words


def _unescape(escape: re.Match[bytes]) -> bytes:
    text = escape[1]
    return bytes([int(text[1:], 16)]) if len(text) > 1 else _ESCAPED.get(text, text)
