"""A FastAPI service that keeps each tenant's devices in a collection, and its test under random faults."""

from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI, HTTPException, Query
from pydantic import BaseModel

from kvbus import AsyncClient, BadRequest


class Device(BaseModel):
    name: str
    restarts: int = 0


def create_service(url: str) -> FastAPI:
    store = AsyncClient.from_url(url, retry_writes=True, deadline_ms=10_000)
    devices = store.collection("device/", Device, hash_tag=True)

    @asynccontextmanager
    async def lifespan(_):
        async with store:
            yield

    service = FastAPI(lifespan=lifespan)

    @service.put("/{tenant}/{number}")
    async def save(tenant: str, number: int, device: Device) -> None:
        await devices.put((tenant, number), device)

    @service.post("/{tenant}/{number}/restart")
    async def restart(tenant: str, number: int) -> Device:
        def count(device: Device | None) -> Device:
            if device is None:
                raise HTTPException(404)
            return Device(name=device.name, restarts=device.restarts + 1)

        return await devices.modify((tenant, number), count)

    @service.get("/{tenant}")
    async def browse(tenant: str, cursor: str | None = None, limit: int = Query(50, ge=1, le=500)):
        try:
            page = await devices.page((tenant,), cursor=cursor, limit=limit)
        except BadRequest as error:
            raise HTTPException(400, error.message) from error
        return {"devices": [device for _, device in page.items], "cursor": page.cursor}

    return service


@pytest.mark.asyncio
@pytest.mark.kvbus(keyspaces={"shop": {"mode": "cp", "placement": "tags"}})
async def test_each_restart_counts_once(kvbus_cluster):
    service = create_service(kvbus_cluster.url(keyspace="shop"))
    http = httpx.AsyncClient(transport=httpx.ASGITransport(service), base_url="http://test")
    async with service.router.lifespan_context(service), http:
        with kvbus_cluster.random_faults():
            for number in range(5):
                await http.put(f"/acme/{number}", json={"name": "pump"})
                await http.post(f"/acme/{number}/restart")
            first = (await http.get("/acme?limit=3")).json()
            second = (await http.get(f"/acme?cursor={first['cursor']}")).json()
    assert [device["restarts"] for device in first["devices"] + second["devices"]] == [1] * 5
