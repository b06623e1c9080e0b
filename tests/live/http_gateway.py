"""A gateway that runs in a thread of the test process, and a small HTTP client for it."""

import asyncio
import http.client
import json
import logging
import socket
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from logging.handlers import BufferingHandler
from threading import Thread
from typing import NamedTuple

import uvloop

from kvbus.gateway.server import running
from kvbus.gateway.settings import Address, Settings


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def failure(self) -> tuple[int, str]:
        return self.status, self.json["error"]["code"]


class Http(NamedTuple):
    """The address of an HTTP server. Calling it sends one request on a new connection."""

    address: Address
    tls: object = None

    def open(self) -> http.client.HTTPConnection:
        if self.tls:
            return http.client.HTTPSConnection(*self.address, timeout=30, context=self.tls)
        return http.client.HTTPConnection(*self.address, timeout=30)

    def raw(self) -> socket.socket:
        return socket.create_connection(self.address, 30)

    def __call__(self, method: str, path: str, body=None, **headers: str) -> Answer:
        with closing(self.open()) as connection:
            connection.request(method, path, body, {name.replace("_", "-"): text for name, text in headers.items()})
            response = connection.getresponse()
            return Answer(response.status, response.headers, response.read())


@contextmanager
def http_gateway(nodes, **settings) -> Iterator[Http]:
    """Run a gateway on a free loopback port. Assert afterwards that it has logged no error."""
    started: Future = Future()

    async def serve() -> None:
        try:
            async with running(Settings(nodes, http=Address("127.0.0.1", 0), **settings)) as listeners:
                stop = asyncio.Event()
                started.set_result((listeners["http"], asyncio.get_running_loop(), stop))
                await stop.wait()
        except Exception as error:
            started.set_exception(error)

    errors = BufferingHandler(1 << 20)
    errors.setLevel(logging.ERROR)
    thread = Thread(target=uvloop.run, args=[serve()], daemon=True)
    thread.start()
    address, loop, stop = started.result(30)
    logging.getLogger().addHandler(errors)
    try:
        yield Http(address)
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join(30)
        logging.getLogger().removeHandler(errors)
    assert not thread.is_alive()
    assert [errors.format(record) for record in errors.buffer] == []
