"""The operation that describes the cluster as one node sees it."""

import asyncio
from collections.abc import Sequence
from typing import cast

from starlette.responses import JSONResponse, Response

from kvbus.client.replies import Fields
from kvbus.gateway.http.keys import JSON
from kvbus.gateway.http.operation import Call, Operation, Reply

_DEADLINE_MS = 2000


async def _status(call: Call) -> Response:
    client = call.user.client
    hello, topology = await asyncio.gather(
        client.hello(deadline_ms=_DEADLINE_MS), client.topology(deadline_ms=_DEADLINE_MS)
    )
    nodes = [
        {**{name: node[name] for name in ("name", "dc", "rack")}, "status": node["gossip_status"]}
        for node in cast("Sequence[Fields]", topology["nodes"])
        if node["status"] != "gone"
    ]
    described = {name: hello[name] for name in ("cluster", "version", "epoch", "keyspaces", "limits")}
    return JSONResponse({**described, "nodes": nodes})


STATUS = Operation(
    "status",
    "GET",
    "/v1/status",
    _status,
    "Describe the cluster",
    replies=(Reply(200, "The nodes, keyspaces and size limits.", [JSON], "Status"),),
)
