"""Fields that ``__post_init__``, ``model_post_init`` or ``__init__`` sets: what is stored, and what is logged."""

import json
import re
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Annotated

import pytest
from pydantic import AfterValidator, BaseModel, PlainSerializer, PrivateAttr, model_validator

from kvbus.client.values import hooks

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1)
SHIPPED = {"item": "tea", "history": ["created", "shipped"]}
PAID = {"item": "milk", "history": ["created", "paid"]}
NEW = {"item": "jam", "history": ["created"]}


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


class Voucher(BaseModel):
    code: Annotated[str, AfterValidator(str.upper)] = "A"
    amount: int
    balance: int = 0

    def model_post_init(self, _context):
        self.balance = self.amount


class Ticket(BaseModel):
    state: str = ""

    def __init__(self, **fields):
        super().__init__(**{**fields, "state": "open"})


@pytest.fixture
def client(kvbus_cluster):
    return kvbus_cluster.client()


@pytest.fixture
def logged(caplog, monkeypatch):
    """Return a function that lists the fields that the log names."""
    monkeypatch.setattr(hooks, "_reported", set())
    return lambda: [f"{kind}.{name}" for name, kind in re.findall(r"the field (\w+) of (\w+) has", caplog.text)]


def changed(value, **fields):
    vars(value).update(fields)
    return value


def modified(client, kind, stored, change, **options):
    client.put("v/a", json.dumps(stored))
    client.collection("v/", kind, **options).modify("a", change)
    return json.loads(client.get("v/a").value)


@pytest.mark.parametrize(
    ("value", "name"),
    [
        (changed(Order("tea"), history=["created", "paid"]), "history"),
        (changed(Basket([1]), total=70), "total"),
        (changed(Voucher(amount=50), balance=30, code="lower"), "balance"),
        (changed(Ticket(), state="closed"), "state"),
    ],
)
def test_a_put_logs_once_that_a_hook_has_replaced_a_given_value(client, logged, value, name):
    client.collection("inexact/", type(value), exact=False).put("a", value)
    client.collection("inexact/", type(value), exact=False).get("a")
    assert logged() == []
    client.collection("one/", type(value)).put("a", value)
    client.collection("many/", list[type(value)]).put("a", [value])
    assert logged() == [f"{type(value).__name__}.{name}"]


def test_nothing_is_logged_if_only_a_validator_changes_the_value(client, logged):
    for value in (Order("tea"), Basket([1, 2]), changed(Voucher(amount=5), code="lower"), Ticket()):
        values = client.collection(f"{type(value).__name__}/", type(value))
        values.put("a", value)
        values.get("a")
    client.put("Basket/spaced", '{"distinct": [2, 1], "total": 3, "prices": [1, 2]}')
    assert client.collection("Basket/", Basket).get("spaced") == Basket([1, 2])
    assert logged() == []


def test_a_private_attribute_is_not_taken_for_a_hook(client, logged):
    class Coupon(BaseModel):
        code: Annotated[str, AfterValidator(str.upper)]
        _seen: list[str] = PrivateAttr(default_factory=list)

        @model_validator(mode="after")
        def note(self):
            self._seen.append(self.code)
            return self

    client.collection("v/", Coupon).put("a", changed(Coupon(code="a"), code="b"))
    assert logged() == []


def test_a_read_runs_no_serializer_if_it_has_nothing_to_report(client, logged):
    dumped = []

    @dataclass
    class Card:
        number: Annotated[str, PlainSerializer(lambda text: dumped.append(text) or text)]
        uses: int = field(init=False, default=0)

    @dataclass
    class ResetCard(Card):
        def __post_init__(self):
            self.uses = 1

    client.put("v/a", '{"number":"1","uses":5}')
    client.collection("v/", Card).get("a")
    client.collection("v/", ResetCard, exact=False).get("a")
    assert dumped == []
    for _ in range(3):
        client.collection("v/", ResetCard).get("a")
    assert (dumped, logged()) == (["1"], ["ResetCard.uses"])


def test_a_read_logs_that_a_hook_has_replaced_a_stored_value(client, logged):
    client.put_many({"o/a": json.dumps({"a": [SHIPPED]}), "b/a": '{"prices":[1],"total":7}'}, raise_on_error=True)
    assert client.collection("o/", dict[str, list[Order]]).get("a") == {"a": [Order("tea")]}
    assert client.collection("b/", Basket).get("a").total == 1
    assert logged() == ["Order.history", "Basket.total"]


def test_modify_logs_only_a_field_that_its_function_has_touched(client, logged):
    basket = {"prices": [1], "total": 1, "distinct": [1]}
    assert modified(client, Basket, basket, lambda old: changed(old, prices=[5]))["total"] == 5
    assert modified(client, list[Basket], [basket], lambda old: [Basket([]), changed(old[0], prices=[5])])
    assert logged() == []
    assert modified(client, Basket, basket, lambda old: changed(old, total=9)) == basket
    assert logged() == ["Basket.total"]


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("rename", [changed, replace])
def test_modify_keeps_the_stored_value_of_a_field_that_a_hook_fills_in_place(client, exact, rename):
    assert modified(client, Order, SHIPPED, lambda old: rename(old, item="é"), exact=exact) == SHIPPED | {"item": "é"}


def test_modify_stores_the_hooks_value_if_its_function_changes_the_field(client):
    assert modified(client, Order, SHIPPED, lambda old: old.history.clear() or old)["history"] == ["created"]


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("demote", [changed, replace])
@pytest.mark.parametrize("roles", [[], ["guest"]])
def test_modify_does_not_keep_an_outdated_field_whose_input_has_changed(client, exact, demote, roles):
    user = {"roles": ["admin"], "rights": ["act as admin", "revoked"]}
    assert "revoked" not in modified(client, User, user, lambda old: demote(old, roles=roles), exact=exact)["rights"]


def test_modify_keeps_no_hidden_field_of_an_item_that_only_its_position_identifies(client):
    by_item = Annotated[list[Order], AfterValidator(lambda orders: sorted(orders, key=lambda each: each.item))]
    by_key = Annotated[dict[int, Order], AfterValidator(lambda orders: dict(sorted(orders.items())))]
    listed = modified(client, by_item, [SHIPPED, PAID], lambda old: old, exact=False)
    numbered = modified(client, by_key, {"2": SHIPPED, "1": PAID}, lambda old: old, exact=False)
    assert [each["history"] for each in (*listed, *numbered.values())] == [["created"]] * 4


def test_modify_keeps_no_hidden_field_of_a_sibling(client):
    for order in (SHIPPED, PAID):
        client.put("v/a", json.dumps(order), ctx=b"")
    client.collection("v/", Order, merge=lambda _: Order("jam")).modify("a", lambda old: old)
    assert json.loads(client.get("v/a").value) == NEW


def test_a_hidden_field_stays_with_its_key_and_follows_a_moved_item(client):
    stored = {"a": SHIPPED, "b": SHIPPED | {"history": ["created"]}, "c": PAID}
    result = modified(client, dict[str, Order], stored, lambda old: {"b": deepcopy(old["b"]), "d": old["c"]})
    assert result == {"b": stored["b"], "d": PAID}
    assert modified(client, dict[str, Order], stored, lambda old: {"a": old["b"]}) == {"a": stored["b"]}


def test_a_new_record_does_not_inherit_the_hidden_field_of_one_that_has_moved(client):
    result = modified(client, dict[str, Order], {"a": PAID}, lambda old: {"b": old["a"], "a": deepcopy(old["a"])})
    assert (result["b"], result["a"]["history"]) == (PAID, ["created"])


def test_a_record_that_moves_into_a_list_leaves_its_hidden_field_to_its_successor(client):
    kind = dict[str, Order | list[Order]]
    result = modified(client, kind, {"a": PAID}, lambda old: {"older": [old["a"]], "a": deepcopy(old["a"])})
    assert result["a"] == PAID


def test_modify_updates_derived_fields(client):
    user = {"roles": ["admin"], "rights": ["act as admin"]}
    assert modified(client, User, user, lambda old: changed(old, roles=["guest"]))["rights"] == ["act as guest"]
    outdated = {"prices": [0], "total": 7, "distinct": [7]}
    result = modified(client, Basket, outdated, lambda old: changed(old, prices=[2]))
    assert result == {"prices": [2], "total": 2, "distinct": [2]}


def test_stored_data_loads_after_either_remedy(client, logged):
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
    assert logged() == ["Order.history"]
