"""The command loop of the load generators: JSON lines in on standard input and out on standard output."""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict
from typing import cast

from benchmarks.harness.measurement import Sample

Request = Mapping[str, object]


async def serve_requests(answer: Callable[[Request], Awaitable[Sample | dict[str, Sample] | None]]) -> None:
    """Handle requests one at a time until standard input is closed."""
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        sample = await answer(cast("Request", json.loads(line)))
        print(json.dumps(sample or {}, default=asdict), flush=True)


def number(request: Request, name: str) -> float:
    """Return a numeric field of a request."""
    value = request[name]
    assert isinstance(value, int | float)
    return value
