"""A compact notation for set histories, with one operation per line.

- ``1 add x 0 1`` is an add by client 1 from second 0 to 1. With ``0 ?`` it had no reply, and with ``0 1?`` it timed
  out.
- ``9 read* x,y 20 21 n1`` is a final read at n1 that found x and y. ``-`` means that it found nothing.
- ``2 remove x x,y 4 5`` is a remove that had seen x and y. ``2 remove x 4 5`` does not record what it had seen.
- ``1 !add x 0 1`` was rejected.
- A line may begin with a key, as in ``s: 1 add x 0 1``.
"""

import re
from typing import Any

from kvbus.testing import History, Operation

_LINE = re.compile(
    r"(?:(?P<key>\w+): )?(?P<client>\d+) (?P<refused>!?)(?P<op>add|remove|read)(?P<final>\*?)"
    r"(?P<words>(?: [a-z,-]+){0,2}) (?P<start>\d+) (?P<end>\d*)(?P<unknown>\??)(?: (?P<node>n\d))?$"
)


def set_history(text: str) -> History:
    """Parse a history from this notation."""
    return History(tuple(_operation(line.strip()) for line in text.splitlines() if line.strip()))


def _operation(line: str) -> Operation:
    read = _LINE.fullmatch(line)
    assert read, f"not an operation: {line}"
    words = read["words"].split()
    is_answered = not read["unknown"] and not read["refused"]
    fields: dict[str, Any] = {"op": read["op"], "final": bool(read["final"]), "node": read["node"]}
    if read["op"] != "read":
        fields["element"] = words.pop(0)
    if words and is_answered:
        fields["found"] = () if words[0] == "-" else tuple(words[0].split(","))
    return Operation(
        client=int(read["client"]),
        key=read["key"] or "s",
        start=int(read["start"]),
        end=int(read["end"]) if read["end"] else None,
        outcome="ok" if is_answered else "failed" if read["refused"] else "unknown",
        error="no_quorum" if read["refused"] else None,
        **fields,
    )
