"""The operation that describes the cluster as one node sees it."""

import asyncio

from starlette.responses import JSONResponse, Response

from kvbus.client.facts import current_members, typed_topology
from kvbus.gateway.http.keys import JSON
from kvbus.gateway.http.operation import Call, Operation, Reply

_DEADLINE_MS = 2000


async def _status(call: Call) -> Response:
    client = call.user.client
    hello, topology = await asyncio.gather(
        client.hello(deadline_ms=_DEADLINE_MS), client.topology(deadline_ms=_DEADLINE_MS)
    )
    nodes = [
        {"name": node["name"], "dc": node["dc"], "rack": node["rack"], "status": node["gossip_status"]}
        for node in current_members(typed_topology(topology))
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
