"""``modify`` keeps the stored fields that its type does not know or that a hook hides, and every write is checked."""

import json
from collections.abc import Iterable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Annotated, Literal, TypedDict
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    Field,
    PlainSerializer,
    RootModel,
    computed_field,
    model_validator,
)

from kvbus import InvalidValue

pytestmark = pytest.mark.kvbus(
    mode="sim", nodes=1, keyspaces={"default": {"mode": "cp", "placement": "tags"}, "ap": {}}
)
SHIPPED = {"item": "tea", "history": ["created", "shipped"]}
PAID = {"item": "milk", "history": ["created", "paid"]}
ANNA, BEN = {"name": "Anna", "is_blocked": True}, {"name": "Ben", "age": 7}


@dataclass
class Order:
    item: str
    history: list[str] = field(init=False, default_factory=list)

    def __post_init__(self):
        self.history.append("created")


@dataclass
class Basket:
    prices: list[int]
    total: int = field(init=False, default=0)
    distinct: set[int] = field(init=False, default_factory=set)

    def __post_init__(self):
        self.total, self.distinct = sum(self.prices), set(self.prices)


@dataclass
class User:
    roles: list[str]
    rights: list[str] = field(init=False, default_factory=list)

    def __post_init__(self):
        self.rights += [f"act as {role}" for role in self.roles]


@dataclass(frozen=True)
class Person:
    name: str


class Row(TypedDict):
    name: str


class Account(BaseModel):
    cents: int = 0
    owner: Person | None = Field(None, alias="Owner")
    city: str = Field("", validation_alias=AliasPath("address", "city"))
    password: str = Field("", exclude=True)

    @model_validator(mode="before")
    @classmethod
    def from_euros(cls, fields):
        return fields | {"cents": fields["euros"] * 100} if "euros" in fields else fields


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


def changed(value, **fields):
    vars(value).update(fields)
    return value


def modified(client, kind, stored, change, **options):
    client.put("v/a", json.dumps(stored))
    client.collection("v/", kind, **options).modify("a", change)
    return json.loads(client.get("v/a").value)


@pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"bank": {"mode": "cp", "placement": "one"}})
def test_every_kind_of_write_refuses_a_value_that_would_change(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="bank")
    baskets, outdated = client.collection("v/", Basket), changed(Basket([1]), total=70)
    for write in (
        lambda: baskets.put("a", outdated),
        lambda: baskets.put("a", outdated, if_rev=0),
        lambda: baskets.put_many({"b": Basket([]), "a": outdated}),
        lambda: baskets.modify("a", lambda _: outdated),
        lambda: client.transact(lambda txn: baskets.within(txn).put("a", outdated)),
        lambda: client.transact(lambda txn: txn.put("v/{a}", "1") or outdated, id="1", result_type=Basket),
    ):
        with pytest.raises(InvalidValue, match="total of Basket"):
            write()
    assert [*client.scan("v/")] == []


@pytest.mark.asyncio
async def test_the_asyncio_client_checks_and_keeps_the_same(kvbus_cluster):
    client = kvbus_cluster.async_client()
    with pytest.raises(InvalidValue, match="total of Basket"):
        await client.collection("b/", Basket).put("a", changed(Basket([1]), total=70))
    await client.put("v/a", json.dumps(ANNA))
    await client.collection("v/", Person).modify("a", lambda _: Person("Anne"))
    assert json.loads((await client.get("v/a")).value) == ANNA | {"name": "Anne"}


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize(
    ("kind", "new"),
    [(Person, Person("é")), (Row, {"name": "é"}), (RootModel[Person], RootModel[Person](Person("é")))],
)
def test_only_a_put_replaces_the_whole_value(client, exact, kind, new):
    assert modified(client, kind, ANNA, lambda _: new, exact=exact) == ANNA | {"name": "é"}
    client.collection("v/", kind).put("a", new)
    assert json.loads(client.get("v/a").value) == {"name": "é"}


def test_a_migrated_field_is_dropped_and_the_others_stay(client):
    stored = {"euros": 1, "Owner": ANNA, "address": {"city": "Ulm", "zip": 1}, "password": "a", "tier": 2}
    kept = {"cents": 70, "owner": ANNA, "city": "Ulm", "address": stored["address"], "tier": 2}
    assert modified(client, Account, stored, lambda old: changed(old, cents=70)) == kept
    moved = modified(client, Account, stored, lambda old: changed(old, city="Bonn", owner=None))
    assert moved == {"cents": 100, "owner": None, "city": "Bonn", "euros": 1, "tier": 2}


def test_a_migrated_field_cannot_undo_a_removal(client):
    class Profile(BaseModel):
        nickname: Annotated[str | None, Field(validation_alias=AliasPath("old", 0), exclude_if=lambda v: not v)] = None

    assert modified(client, Profile, {"old": ["Al"], "age": 7}, lambda _: Profile()) == {"age": 7}


def test_the_function_can_remove_keys_and_extra_fields(client):
    class Open(BaseModel, extra="allow"):
        pass

    pruned = Annotated[dict[str, int], AfterValidator(lambda old: {key: old[key] for key in old if old[key]})]
    assert modified(client, pruned, {"expired": 0, "a": 1, "b": 2}, lambda _: {"a": 1}) == {"a": 1}
    assert modified(client, Open, {"a": 1, "b": 2}, lambda _: Open(a=1)) == {"a": 1}


@pytest.mark.parametrize(("key", "kind"), [("7", int), (str(UUID(int=7)), UUID)])
def test_a_record_under_a_converted_key_keeps_its_fields(client, key, kind):
    result = modified(client, dict[kind, Person], {key: ANNA}, lambda old: dict.fromkeys(old, Person("Anne")))
    assert result == {key: ANNA | {"name": "Anne"}}


def test_unknown_fields_follow_a_record_that_moves(client):
    stored = {"a": ANNA, "b": BEN, "c": {"name": "Cem"}}
    result = modified(client, dict[str, Person], stored, lambda old: {"a": old["c"], "b": old["a"], "d": old["b"]})
    assert result == {"a": stored["c"], "b": ANNA, "d": BEN}


def by_name(people):
    return sorted(people, key=lambda person: person.name)


class Member(BaseModel, frozen=True):
    """Loading changes its JSON, so that an item cannot be found by equality."""

    name: str = Field(alias="Name")
    level: int = 0


LISTS = [
    list[Person],
    tuple[Person, ...],
    Sequence[Person],
    Iterable[Person],
    frozenset[Person],
    Annotated[list[Person], AfterValidator(by_name)],
]
CEM = {"name": "Cem"}


@pytest.mark.parametrize("kind", LISTS, ids=lambda kind: str(kind).partition(", After")[0])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda old: old, [ANNA, BEN]),
        (lambda old: [*old, Person("Cem")], [ANNA, BEN, CEM]),
        (lambda old: [Person("Al"), *old], [{"name": "Al"}, ANNA, BEN]),
        (lambda old: old[1:], [BEN]),
        (lambda old: [], []),
    ],
)
def test_the_unknown_fields_of_an_item_follow_it(client, kind, change, expected):
    result = modified(client, kind, [BEN, ANNA], lambda old: type(old)(change(by_name(old))))
    assert sorted(result, key=lambda each: each["name"]) == expected


@pytest.mark.parametrize("kind", LISTS, ids=lambda kind: str(kind).partition(", After")[0])
@pytest.mark.parametrize("new", [Person("Anna"), Person("Anne")])
def test_a_replaced_item_with_unknown_fields_is_refused(client, kind, new):
    with pytest.raises(InvalidValue, match=r"'is_blocked'.*in place"):
        modified(client, kind, [ANNA, BEN], lambda old: type(old)([new, by_name(old)[1], Person("Cem")]))
    assert json.loads(client.get("v/a").value) == [ANNA, BEN]
    assert len(modified(client, kind, [CEM, BEN], lambda old: type(old)([new, by_name(old)[0]]))) == 2


def test_items_with_equal_known_fields_keep_their_own_fields(client):
    stored = [BEN, BEN | {"age": 8}, BEN | {"age": 9}]
    assert modified(client, list[Person], stored, lambda old: old[:0:-1]) == stored[:0:-1]


@pytest.mark.parametrize("kind", [frozenset[Member], Annotated[list[Member], AfterValidator(by_name)]])
def test_reordered_items_are_found_although_loading_has_changed_them(client, kind):
    stored = [{"Name": name, "age": age} for age, name in enumerate("edcba")]
    result = modified(client, kind, stored, lambda old: type(old)(by_name(old)[1:]))
    assert {each["name"]: each["age"] for each in result} == {"b": 3, "c": 2, "d": 1, "e": 0}


def test_an_item_can_be_changed_in_place_and_moved_to_another_list(client):
    def move(old):
        old["open"][1]["name"] = "Benno"
        return {"open": old["open"][:1], "done": old["open"][1:]}

    result = modified(client, dict[str, list[Row]], {"open": [ANNA, BEN]}, move)
    assert result == {"open": [ANNA], "done": [BEN | {"name": "Benno"}]}
    with pytest.raises(InvalidValue, match="'age'"):
        modified(client, dict[str, list[Row]], {"open": [BEN]}, lambda old: {"done": deepcopy(old["open"])})


def test_a_copy_of_an_unchanged_list_keeps_its_fields(client):
    assert modified(client, list[list[Person]], [[BEN], [ANNA]], deepcopy) == [[BEN], [ANNA]]


def test_a_record_that_is_replaced_inside_a_moved_item_gets_the_fields_of_its_own_predecessor(client):
    stored = [{"owner": ANNA}, {"owner": BEN}]
    result = modified(client, list[Account], stored, lambda old: [changed(old[1], owner=Person("Benno")), old[0]])
    assert [each["owner"] for each in result] == [BEN | {"name": "Benno"}, ANNA]


def test_a_removal_may_accompany_an_unrelated_new_item(client):
    kind, stored = tuple[list[Person], list[Line]], [[ANNA], []]
    assert modified(client, kind, stored, lambda _: ([], [Line(quantity=1)])) == [[], [{"quantity": 1}]]
    with pytest.raises(InvalidValue, match="'is_blocked'"):
        modified(client, list[Person | Line], [ANNA], lambda _: [Line(quantity=1)])


def test_a_list_whose_items_cannot_be_matched_is_kept_whole_or_emptied(client):
    kind = Annotated[list[Person], AfterValidator(lambda old: by_name(Person(each.name.lower()) for each in old))]
    stored = {"a": [BEN, ANNA]}
    assert modified(client, dict[str, kind], stored, lambda old: old | {"b": []}, exact=False) == stored | {"b": []}
    assert modified(client, dict[str, kind], stored, lambda _: {"a": []}) == {"a": []}
    for change in (lambda old: {"a": old["a"][1:]}, lambda old: {"b": old["a"]}):
        with pytest.raises(InvalidValue, match="cannot be matched"):
            modified(client, dict[str, kind], stored, change, exact=False)


@pytest.mark.parametrize(("stored", "added"), [([BEN], [Person("Anna")]), ([BEN, ANNA], [])])
def test_a_serializer_that_reorders_a_list_moves_no_field(client, stored, added):
    kind = Annotated[list[Person], PlainSerializer(by_name, return_type=list[Person])]
    with pytest.raises(InvalidValue, match="cannot be matched"):
        modified(client, kind, stored, lambda old: old + added, exact=False)


def test_a_merge_may_drop_duplicates_while_the_function_adds_an_item(kvbus_cluster):
    client = kvbus_cluster.client(keyspace="ap")
    for people in ([ANNA, BEN], [ANNA], [CEM]):
        client.put("v/a", json.dumps(people, separators=(",", ":")), ctx=b"")
    people = client.collection("v/", list[Person], merge=lambda lists: by_name(set().union(*lists)))
    people.modify("a", lambda old: [*old, Person("Dan")])
    assert json.loads(client.get("v/a").value) == [ANNA, BEN, CEM, {"name": "Dan"}]


def test_modify_in_a_transaction_keeps_unknown_fields_and_the_ttl(client):
    people = client.collection("v/", Person, hash_tag=True)
    client.put("v/{a}", json.dumps(ANNA), ttl_ms=60_000)

    def rename(t):
        inside = people.within(t)
        assert inside.modify("a", lambda old: Person(f"{old.name} 2")) == Person("Anna 2")
        inside.modify("a", lambda old: Person(f"{old.name} 3"))
        inside.modify(("a", 1), lambda old: old or Person("new"), ttl_ms=1000)
        inside.modify(("a", 2), lambda old: old or Person("new"))

    client.transact(rename)
    assert json.loads(client.get("v/{a}").value) == ANNA | {"name": "Anna 2 3"}
    ttls = [people.entry(key).ttl_ms for key in ("a", ("a", 1), ("a", 2))]
    assert ttls == [pytest.approx(60_000, abs=500), pytest.approx(1000, abs=500), None]


@pytest.mark.asyncio
async def test_modify_in_an_asyncio_transaction_keeps_unknown_fields(kvbus_cluster):
    client = kvbus_cluster.async_client()
    people = client.collection("v/", Person, hash_tag=True)
    await client.put("v/{a}", json.dumps(ANNA))

    async def rename(t):
        await people.within(t).modify("a", lambda _: Person("Anne"))
        return await people.within(t).get_many(["a", ("a", 1)])

    assert await client.transact(rename) == [Person("Anne"), None]
    assert json.loads((await client.get("v/{a}")).value) == ANNA | {"name": "Anne"}


def test_a_list_without_unknown_fields_is_written_in_the_current_form(client):
    assert modified(client, list[Account], [{"Owner": None}], lambda old: old) == [
        {"cents": 0, "owner": None, "city": ""}
    ]


def test_fields_that_differ_at_each_load_do_not_cost_the_unknown_ones(client):
    clock = count()

    class Visit(BaseModel):
        id: UUID = Field(default_factory=uuid4)
        seen_at: Annotated[int, AfterValidator(lambda _: next(clock))]

    result = modified(client, Visit, {"seen_at": 0, "page": "a"}, lambda old: old, exact=False)
    assert (result.keys(), result["page"]) == ({"id", "seen_at", "page"}, "a")


def test_a_value_that_cannot_be_dumped_can_be_repaired(client):
    @dataclass
    class Untidy:
        name: str
        age: int = "unknown"

    assert modified(client, Untidy, ANNA, lambda old: changed(old, age=7)) == ANNA | {"age": 7}


@pytest.mark.parametrize(("chosen", "age"), [("Anna", 30), ("Ben", 7)])
def test_the_unknown_fields_of_all_siblings_stay_and_the_chosen_sibling_wins(kvbus_cluster, chosen, age):
    client = kvbus_cluster.client(keyspace="ap")
    for person in (ANNA | {"age": 30}, BEN):
        client.put("v/a", json.dumps(person), ctx=b"")
    people = client.collection("v/", Person, merge=lambda siblings: next(p for p in siblings if p.name == chosen))
    people.modify("a", lambda old: old)
    assert json.loads(client.get("v/a").value) == {"name": chosen, "is_blocked": True, "age": age}


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("rename", [changed, replace])
def test_modify_keeps_the_stored_value_of_a_field_that_a_hook_fills_in_place(client, exact, rename):
    assert modified(client, Order, SHIPPED, lambda old: rename(old, item="é"), exact=exact) == SHIPPED | {"item": "é"}


@pytest.mark.parametrize("roles", [[], ["guest"]])
def test_modify_does_not_keep_an_outdated_field_whose_input_has_changed(client, roles):
    user = {"roles": ["admin"], "rights": ["act as admin", "revoked"]}
    assert "revoked" not in modified(client, User, user, lambda old: replace(old, roles=roles))["rights"]


def test_a_hidden_field_stays_with_its_key_and_follows_a_moved_item(client):
    stored = {"a": SHIPPED, "b": SHIPPED | {"history": ["created"]}, "c": PAID}
    result = modified(client, dict[str, Order], stored, lambda old: {"b": deepcopy(old["b"]), "d": old["c"]})
    assert result == {"b": stored["b"], "d": PAID}
    assert modified(client, dict[str, Order], stored, lambda old: {"a": old["b"]}) == {"a": stored["b"]}


def test_a_new_record_does_not_inherit_the_hidden_field_of_one_that_has_moved(client):
    result = modified(client, dict[str, Order], {"a": PAID}, lambda old: {"b": old["a"], "a": deepcopy(old["a"])})
    assert (result["b"], result["a"]["history"]) == (PAID, ["created"])


def test_stored_data_loads_after_either_remedy(client):
    @dataclass
    class WithState:
        item: str
        history: list[str] = field(default_factory=lambda: ["created"])

    @dataclass
    class WithProperty:
        item: str
        history = property(lambda self: ["created"])

    modified(client, Order, SHIPPED, lambda old: changed(old, item="jam"))
    assert client.collection("v/", WithState).get("a") == WithState("jam", ["created", "shipped"])
    assert client.collection("v/", WithProperty).get("a") == WithProperty("jam")


class Line(BaseModel):
    quantity: int

    @computed_field(alias="Total")
    @property
    def total(self) -> int:
        return 5 * self.quantity


class Card(BaseModel):
    kind: Literal["card"] = "card"


class Bank(BaseModel):
    kind: Literal["bank"] = "bank"


@pytest.mark.parametrize(
    ("kind", "stored", "change", "expected"),
    [
        (Line, {"quantity": 1, "total": 5, "note": ""}, lambda _: Line(quantity=3), {"quantity": 3, "note": ""}),
        (Line, {"quantity": 1, "Total": 5}, lambda _: Line(quantity=3), {"quantity": 3}),
        (Card | Bank, {"kind": "card", "number": "1"}, lambda _: Bank(), {"kind": "bank"}),
        (
            dict[str, Person],
            {"a": ANNA, "b": BEN},
            lambda _: {"a": Person("Ben"), "b": Person("Ben")},
            {"a": ANNA | {"name": "Ben"}, "b": BEN},
        ),
    ],
    ids=["computed field", "its alias", "another class", "equal known fields"],
)
def test_modify_gives_a_record_no_field_that_is_not_its_own(kvbus_cluster, kind, stored, change, expected):
    client = kvbus_cluster.client()
    client.put("n/a", json.dumps(stored))
    client.collection("n/", kind).modify("a", change)
    assert json.loads(client.get("n/a").value) == expected
