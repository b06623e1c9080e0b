"""Driver for a client in another language, which runs as a subprocess and speaks a line protocol.

Each input line is an operation and its fields: ``put key=6b value=00ff ctx=null w=2``. Bytes are hexadecimal and lists
are comma-separated. The prefix ``64:`` wraps bytes in CBOR tag 64. ``null``, ``undefined``, ``true`` and ``false`` are
the CBOR constants, and a number with a decimal point is a float.

The client sends each request as soon as it reads the line. On an empty line it waits for the outstanding replies and
prints all replies since the previous empty line in order of arrival. Each reply is one line of JSON, ``[request number,
reply]``, in which bytes appear as ``{"hex": …}``.
"""

import json
import os
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import cast

from kvbus.security.key_files import ClientKey

Reply = dict[str, object]
Field = bytes | str | int | float | None | Sequence[bytes | str | None]


def tagged(data: bytes) -> str:
    """Format bytes wrapped in CBOR tag 64, which is how a JavaScript typed array is encoded."""
    return f"64:{data.hex()}"


def request_line(op: str, **fields: Field) -> str:
    """Format a request as a line. A ``str`` (text, a constant or tagged bytes) is inserted unchanged."""
    return " ".join([op, *(f"{name}={_text(value)}" for name, value in fields.items())])


def _text(value: Field) -> str:
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, str):
        return value
    if value is None or isinstance(value, bool | int | float):
        return json.dumps(value)
    return ",".join(map(_text, value))


def _bytes_again(found: dict[str, object]) -> object:
    return bytes.fromhex(cast("str", found["hex"])) if found.keys() == {"hex"} else found


class ForeignClient:
    """A client process with one connection. ``arrivals`` lists the latest requests' numbers in reply order."""

    def __init__(
        self, command: Sequence[str], address: str, socket: str = "dealer", key: ClientKey | None = None
    ) -> None:
        keys = (
            {}
            if key is None
            else {"SERVER_KEY": key.servers[0], "PUBLIC_KEY": key.pair.public, "SECRET_KEY": key.pair.secret}
        )
        self._process = subprocess.Popen(
            [*command, address, socket],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            env={**os.environ, **{name: value.decode() for name, value in keys.items()}},
        )
        self.arrivals: list[int] = []

    def ask(self, op: str, **fields: Field) -> Reply:
        """Send one request and return its reply."""
        return self.ask_all([request_line(op, **fields)])[0]

    def ask_all(self, lines: Sequence[str]) -> list[Reply]:
        """Pipeline the requests and return their replies in the order of ``lines``."""
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write("".join(f"{line}\n" for line in [*lines, ""]))
        stdin.flush()
        answers = [self._parsed(stdout.readline()) for _ in lines]
        self.arrivals = [number for number, _ in answers]
        replies = dict(answers)
        assert len(replies) == len(lines)
        return [replies[number] for number in range(len(lines))]

    def _parsed(self, line: str) -> tuple[int, Reply]:
        if not line:
            assert self._process.stderr is not None
            raise AssertionError(f"the client has ended: {self._process.stderr.read()}")
        number, reply = json.loads(line, object_hook=_bytes_again)
        return number, reply

    def put(self, key: bytes, value: bytes, ctx: bytes | None = None) -> bytes:
        """Write a value and return the write's context."""
        return bytes_of(self.ask("put", key=key, value=value, ctx=ctx), "ctx")

    def get(self, key: bytes) -> tuple[list[bytes], bytes]:
        """Return the sorted siblings and their context."""
        reply = self.ask("get", key=key)
        return values_of(reply), bytes_of(reply, "ctx")

    def close(self) -> None:
        """Stop the process and assert that it reported no error."""
        with self._process, ExitStack() as unless_it_ends:
            unless_it_ends.callback(self._process.kill)
            _, complaint = self._process.communicate("", timeout=10)
        assert (self._process.returncode, complaint) == (0, "")


def bytes_of(reply: Reply, name: str) -> bytes:
    """Return a field that must hold bytes."""
    found = reply.get(name)
    assert isinstance(found, bytes), reply
    return found


def values_of(reply: Reply) -> list[bytes]:
    """Return the sorted siblings in the reply of a ``get``."""
    found = reply.get("values")
    assert isinstance(found, list), reply
    return sorted(cast("list[bytes]", found))


def error_of(reply: Reply) -> dict[str, object]:
    """Return a reply's error without the message, after asserting that it has one."""
    assert reply["ok"] is False, reply
    error = dict(cast("dict[str, object]", reply["error"]))
    assert isinstance(error.pop("message"), str)
    return error


LANGUAGES = ("node", "c")
OpenClient = Callable[[str, str], ForeignClient]
