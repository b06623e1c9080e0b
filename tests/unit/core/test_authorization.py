"""Authorization of clients by role and keyspace."""

import pytest

from kvbus.core.authorization import ROLES, Grant, RevokedGrant
from kvbus.core.backup.selection import KeySelection
from kvbus.core.operations import OPERATIONS
from kvbus.core.topology.fences import RestoreFence, visible_fences
from kvbus.errors import Unauthorized


@pytest.mark.parametrize(
    ("role", "op", "needed"),
    [
        ("read", "get", None),
        ("read", "scan", None),
        ("read", "put", "write"),
        ("read", "cas", "write"),
        ("read", "admin.leave", "admin"),
        ("write", "mput", None),
        ("write", "admin.flush", "admin"),
        ("admin", "admin.leave", None),
        ("admin", "delete", None),
    ],
)
def test_role_permits_only_its_own_operations(role: str, op: str, needed: str | None) -> None:
    grant = Grant("shop", role)
    if needed is None:
        grant.check(op, {})
        return
    with pytest.raises(Unauthorized, match=f"shop has the role {role}, and {op} needs {needed}"):
        grant.check(op, {})


def test_every_role_may_send_hello_and_read_cluster_information() -> None:
    for role in ROLES:
        for op in ("hello", "ping", "topology", "stats", "admin.faults"):
            Grant("shop", role, ("cart",)).check(op, {})


def test_client_restricted_to_keyspaces_cannot_use_others() -> None:
    grant = Grant("shop", "write", ("cart", "prices"))
    grant.check("put", {"ks": "prices"})
    for fields in ({}, {"ks": "default"}, {"ks": ["cart"]}):
        with pytest.raises(Unauthorized, match="shop may use cart, prices, not the keyspace"):
            grant.check("put", fields)


def test_direct_get_needs_the_same_permissions_as_a_get() -> None:
    grant = Grant("shop", "read", ("cart",))
    grant.check("direct_get", {"ks": "cart"})
    with pytest.raises(Unauthorized, match="not the keyspace"):
        grant.check("direct_get", {"ks": "prices"})


def test_client_with_revoked_credentials_is_notified() -> None:
    RevokedGrant().check("hello", {})
    for op in ("get", "stats", "topology"):
        with pytest.raises(Unauthorized, match="withdrawn"):
            RevokedGrant().check(op, {})


@pytest.mark.parametrize("role", ROLES)
def test_no_role_permits_an_unknown_operation(role: str) -> None:
    with pytest.raises(Unauthorized):
        Grant("shop", role).check("unknown", {})


@pytest.mark.parametrize("op", [name for name, spec in OPERATIONS.items() if spec.write_fields])
def test_reader_may_use_an_operation_that_can_write_only_without_writes(op: str) -> None:
    grant = Grant("shop", "read")
    grant.check(op, {})
    for name in OPERATIONS[op].write_fields:
        with pytest.raises(Unauthorized, match="needs write"):
            grant.check(op, {name: [b"anything"]})


def test_only_an_administrator_passes_the_fence_of_a_restore():
    Grant("operator", "admin").check("put", {"restore": 7})
    with pytest.raises(Unauthorized, match="the field restore needs admin"):
        Grant("shop", "write").check("put", {"restore": 7})


def test_application_learns_neither_the_place_of_the_backups_nor_the_tenants_of_other_keyspaces():
    fences = [RestoreFence(7, name, KeySelection(tag=b"acme"), command="kvbus restore /b") for name in ("cart", "hr")]
    assert [*visible_fences(fences, Grant("operator", "admin"))] == [*visible_fences(fences, None)] == fences
    assert [*visible_fences(fences, Grant("shop", "write", ["cart"]))] == [fences[0]._replace(command="")]
