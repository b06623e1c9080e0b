"""The blocking client, the asyncio client and the pipeline offer the same operations with the same behaviour."""

from annotationlib import Format
from inspect import Parameter, signature

import pytest

from kvbus import AsyncClient, Client
from kvbus.client.pipeline import Pipeline
from kvbus.core.operations import KEY_KINDS
from tests.fake_node import FakeNode, FakeStore


def as_written(function) -> list[Parameter]:
    """Return the parameters with their annotations as text, because each function has its own type parameters."""
    return list(signature(function, annotation_format=Format.STRING).parameters.values())


def parameters(owner: type) -> dict[str, object]:
    members = {name: getattr(owner, name) for name in dir(owner) if not name.startswith("_")}
    return {name: property if isinstance(member, property) else as_written(member) for name, member in members.items()}


def test_clients_and_pipeline_have_the_same_signatures() -> None:
    blocking, asynchronous, pipelined = parameters(Client), parameters(AsyncClient), parameters(Pipeline)
    del blocking["pipeline"]
    # Only transact differs, because its callback awaits its reads in the asynchronous client, and its lock is awaited.
    owner, callback, *others = as_written(Client.transact)
    assert callback.annotation == "Callable[[Transaction], T]"
    awaiting = callback.replace(annotation="Callable[[AsyncTransaction], Awaitable[T] | T]")
    others = [each.replace(annotation="AsyncLock | None") if each.name == "fence" else each for each in others]
    blocking["transact"] = [owner, awaiting, *others]
    assert asynchronous == blocking
    # The calls for sets and maps send the operations update and get.
    names = KEY_KINDS - {"update"} | {"add", "remove", "members", "set_fields", "fields"}
    assert pipelined == {name: blocking[name] for name in names}


def test_stop_iteration_from_a_merge_function_reaches_the_caller() -> None:
    with FakeNode(FakeStore()) as node, Client(node.address) as client:
        with pytest.raises(StopIteration):
            client.modify("k", lambda found: next(iter(found)))
        client.modify("k", lambda _: b"v")
        assert client.get("k").value == b"v"
