"""Per-key batch errors are raised immediately, returned in the replies, or raised later if never inspected."""

from __future__ import annotations

import asyncio
import copy
import pickle
import sys
import warnings
from collections.abc import Callable, Generator
from linecache import getline

import pytest

from kvbus import AsyncClient, Client, PutReply, Unreachable
from kvbus.errors import BadRequest, ClientError
from tests.fake_node import FakeNode, FakeStore
from tests.programs import run_program

ITEMS = [("a", "1"), ("", "2"), ("b", "3"), ("", "4")]
KEYS = [key for key, _ in ITEMS]
TOLD = r"^the replies of a batch were never read, .*BadRequest: .*raise_on_error=True.*raise_on_error=False"


@pytest.fixture
def address() -> Generator[str]:
    with FakeNode(FakeStore()) as node:
        yield node.address


@pytest.fixture
def client(address: str) -> Generator[Client]:
    client = Client(address)
    yield client
    client.close()


def fill(client: Client, raise_on_error: bool | None = None) -> None:
    with client.pipeline(raise_on_error=raise_on_error) as batch:
        for key, value in ITEMS:
            batch.put(key, value)


def fill_but_keep_one(client: Client, kept: list[object]) -> None:
    with client.pipeline() as batch:
        batch.put("", "2")
        kept.append(batch.get("a"))


def line_of(warned: pytest.WarningsRecorder) -> str:
    """Return the source line that the only warning names."""
    (warning,) = warned
    return getline(warning.filename, warning.lineno)


@pytest.mark.parametrize(
    "look",
    [
        lambda replies: [isinstance(reply, BadRequest) for reply in replies],
        lambda replies: replies[1],
        lambda replies: sorted(map(str, replies)),
        lambda replies: dict(zip(KEYS, replies, strict=True)),
        lambda replies: [*replies],
        [].extend,
        lambda replies: replies == [],
        lambda replies: replies != [],
        lambda replies: type(replies)(reply for reply in replies),  # as dataclasses.asdict does
        str,
        lambda replies: f"{replies}",
        lambda replies: replies.pop(),
        lambda replies: None in replies,
        copy.copy,
        pickle.dumps,
    ],
)
def test_inspected_errors_are_not_raised(address: str, look: Callable[[object], object]) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with Client(address) as client:
            look(client.put_many(ITEMS))
            kept = client.get_many(KEYS)
        assert isinstance(kept, list)
        assert [isinstance(reply, BadRequest) for reply in kept] == [False, True, False, True]


def test_replies_of_several_batches_can_be_concatenated(address: str) -> None:
    with Client(address) as client:
        assert len(client.get_many(KEYS) + client.get_many(KEYS)) == 8
        found: list[object] = [None]
        assert len(found + client.get_many(KEYS)) == 5


def test_forked_child_does_not_report_its_parents_batch_errors(address: str) -> None:
    code = """
import os, sys
from kvbus import Client

def main():
    with Client(sys.argv[1]) as client:
        replies = client.get_many(["a", ""])
        child = os.fork()
        if not child:
            sys.exit(0)
        os.waitpid(child, 0)
        print(replies[1])

main()
"""
    done = run_program(sys.executable, "-c", code, address, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, "key must not be empty\n", "")


def use(address: str, batch: Callable[[Client], object], then: Callable[[Client], object]) -> None:
    """Discard a batch's replies, then call ``then``."""
    with Client(address) as client:
        batch(client)
        then(client)


@pytest.mark.filterwarnings("ignore:the replies of a batch were never read")
def test_uninspected_errors_are_raised_when_the_client_block_exits(address: str) -> None:
    for batch in (lambda client: client.put_many(ITEMS), lambda client: client.get_many(KEYS)):
        with pytest.raises(BadRequest):
            use(address, batch, lambda client: client.put("c", "5"))
        with pytest.raises(ZeroDivisionError):
            use(address, batch, lambda _: 1 / 0)


def test_warning_names_the_line_that_discarded_the_replies(client: Client) -> None:
    with pytest.warns(RuntimeWarning, match=TOLD) as warned:
        client.put_many(ITEMS)  # the puts
    assert "# the puts" in line_of(warned)


def test_pipeline_raises_the_error_of_a_discarded_result(client: Client) -> None:
    with pytest.raises(BadRequest):
        fill(client)
    kept: list[object] = []
    with pytest.raises(BadRequest):
        fill_but_keep_one(client, kept)
    assert kept
    with client.pipeline() as batch:
        good, bad, worse = batch.put("a", "1"), batch.put("", "2"), batch.get("")
    assert good.result().ctx
    with pytest.raises(BadRequest):
        bad.result()
    del worse


def test_unread_pipeline_error_is_raised_when_the_client_block_exits(address: str) -> None:
    def count(client: Client) -> int:
        with client.pipeline() as batch:
            written = [batch.put(key, value) for key, value in ITEMS]
        assert written[0].result().ctx
        return len(written)

    with pytest.raises(BadRequest), Client(address) as client, pytest.warns(RuntimeWarning, match=TOLD):
        assert count(client) == 4


def test_raise_on_error_raises_immediately_or_suppresses_errors(client: Client) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for batch in (
            lambda wanted: client.put_many(ITEMS, raise_on_error=wanted),
            lambda wanted: client.get_many(KEYS, raise_on_error=wanted),
            lambda wanted: fill(client, wanted),
        ):
            batch(False)
            with pytest.raises(BadRequest):
                batch(True)
        with client:
            pass


def test_async_client_handles_batch_errors_the_same_way(address: str) -> None:
    async def look() -> None:
        async with AsyncClient(address) as client:
            assert isinstance((await client.get_many(KEYS))[1], BadRequest)
            await client.get_many(KEYS, raise_on_error=False)
            with pytest.raises(BadRequest):
                await client.put_many(ITEMS, raise_on_error=True)

    async def do_not() -> None:
        async with AsyncClient(address) as client:
            with pytest.warns(RuntimeWarning, match=TOLD) as warned:
                await client.put_many(ITEMS)  # the puts
            assert "# the puts" in line_of(warned)

    asyncio.run(look())
    with pytest.raises(BadRequest):
        asyncio.run(do_not())


def test_chunks_of_a_large_batch_do_not_time_out_one_by_one() -> None:
    items = [(b"%d" % number, b"v") for number in range(20_000)]

    async def put(address: str) -> list[PutReply | ClientError]:
        async with AsyncClient(address, deadline_ms=200) as client:
            return await client.put_many(items)

    with FakeNode(FakeStore()) as node, Client(node.address, deadline_ms=200) as client:
        node.silent = True
        for first, *_, last in (client.put_many(items), asyncio.run(put(node.address))):
            assert isinstance(first, ClientError)
            assert isinstance(last, Unreachable)
