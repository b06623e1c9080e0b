"""A job's unset fields stay unset, and all of its values stay as the producer had them."""

import json
from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, RootModel

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})


class Patch(BaseModel, frozen=True):
    name: str | None = None
    address: str | None = Field(None, alias="Address")
    phone: str | None = None


@dataclass
class Wrapper:
    patch: Patch


class Patches(RootModel[list[Patch]]):
    pass


class Lazy(BaseModel):
    patches: Iterable[Patch]


class Cat(BaseModel):
    lives: int | None = None


class Dog(BaseModel):
    breed: str | None = None


class Payment(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    lines: list[str] = []
    coupon: str | None = "WELCOME"
    pet: Cat | Dog = Dog()
    patch: Patch = Patch(name="default")


def test_worker_finds_the_same_fields_set_wherever_the_model_is(kvbus_cluster):
    patch = Patch(name="Anna", phone=None)
    queue = kvbus_cluster.client().queue(
        "job/", tuple[Patch, Wrapper, Patches, dict[int, Patch], frozenset[Patch], Lazy]
    )
    queue.put((patch, Wrapper(patch), Patches([patch]), {7: patch}, frozenset([patch]), Lazy(patches=[patch])))
    plain, wrapper, patches, by_number, members, lazy = queue.claim().value
    found = [plain, wrapper.patch, *patches.root, by_number[7], *members, *lazy.patches]
    assert [each.model_dump(exclude_unset=True) for each in found] == [{"name": "Anna", "phone": None}] * 6


def test_other_defaults_and_the_nulls_that_select_a_class_are_stored(kvbus_cluster):
    queue, sent = kvbus_cluster.client().queue("job/", Payment), Payment(coupon=None)
    sent.lines.append("tea")
    queue.put(sent)
    received = queue.claim().value
    assert (dict(received), received.patch.model_fields_set) == (dict(sent), {"name"})


def test_null_from_a_default_factory_is_stored(kvbus_cluster):
    user = ContextVar("user", default=None)

    class Mail(BaseModel):
        sender: str | None = Field(default_factory=user.get)

    queue = kvbus_cluster.client().queue("job/", Mail)
    queue.put(Mail())
    with user.set("the user of the previous job"):
        assert queue.claim().value.sender is None


def test_collection_stores_every_field(kvbus_cluster):
    client = kvbus_cluster.client()
    client.collection("patch/", Patch).put("a", Patch())
    assert json.loads(client.get("patch/a").value) == {"name": None, "address": None, "phone": None}
