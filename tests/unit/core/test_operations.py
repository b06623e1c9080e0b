"""The table of operations is consistent, and it agrees with the protocol specification."""

import re
from pathlib import Path
from typing import is_typeddict

import pytest

import kvbus.wire
from kvbus.client.api import options as client_options
from kvbus.core.operations import (
    BATCH_FOR,
    KEY_KINDS,
    KIND_OF,
    MODE_OPTIONS,
    OPERATIONS,
    OPTIONS,
    WRITES,
    options_for,
)
from kvbus.core.request import Options
from kvbus.core.topology.features import FEATURES
from kvbus.plugins import mode_plugin
from tests.tidy.tree import sources


def test_writes_and_admin_operations_need_their_roles() -> None:
    for name, spec in OPERATIONS.items():
        assert not spec.is_write or spec.role == "write", name
        assert spec.role != "admin" or name.startswith("admin."), name


def test_batch_agrees_with_its_single_operation() -> None:
    for kind, name in BATCH_FOR.items():
        single, batch = OPERATIONS[kind], OPERATIONS[name]
        assert (batch.role, batch.is_write, batch.reply) == (single.role, single.is_write, single.reply)


def test_key_operations_that_the_oldest_supported_version_lacks_are_gated() -> None:
    gated = {kind for feature in FEATURES.values() for kind in feature.operations}
    assert KEY_KINDS - gated == {"get", "put", "delete", "cas", "incr", "touch", "txn", "update"}


def test_protocol_specification_names_every_operation_and_option() -> None:
    folder = Path(kvbus.wire.__file__).parent
    page = (folder / "PROTOCOL.md").read_text() + (folder / "ADMIN_PROTOCOL.md").read_text()
    assert [name for name in (*OPERATIONS, *OPTIONS) if f"`{name}`" not in page] == []


# The parser puts these fields into the columns or the call, or they are reserved.
NOT_IN_OPTIONS = {"ctx", "ctxs", "rev", "any_type", "index", "session", "seq", "retire"}

# A touch without ttl_ms stands for this option, so it need not be read or forwarded.
IMPLIED = {"persist"}


def served(*modes):
    """Return each kind of operation with the fields that one of the modes supports for it."""
    tables = [table for each in map(mode_plugin, modes) for table in (each.operations, each.typed_operations)]
    return [pair for table in tables for pair in table.items()]


def test_every_accepted_option_reaches_the_modes():
    accepted = {name for spec in OPERATIONS.values() for name in spec.options} - NOT_IN_OPTIONS
    assert accepted | {"deadline_ms"} == set(OPTIONS) == set(Options._fields)


def test_options_that_the_oldest_supported_version_lacks_are_gated():
    gated = {name for feature in FEATURES.values() for name in feature.options}
    assert set(MODE_OPTIONS) - gated == {
        "r", "w", "pr", "pw", "cl", "ttl_ms", "expires_at_ms", "keep_ttl", "receipt", "explain", "stale",
        "canonical", "persist", "missing_since", "expect_expiry",
    }  # fmt: skip


def test_modes_serve_the_operations_and_options_of_the_table():
    pairs = served("ap", "cp")
    assert set(KIND_OF.values()) <= {kind for kind, _ in pairs}
    assert set(MODE_OPTIONS) <= {name for _, names in pairs for name in names}
    for kind, names in pairs:
        assert names <= {*OPERATIONS[kind].arguments, *OPERATIONS[kind].options}, kind


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_mode_reads_every_option_that_it_lists(mode):
    code = "".join(source.text for source in sources(f"modes/kvbus_modes/{mode}", "kvbus/core"))
    listed = {name for _, names in served(mode) for name in names if name in OPTIONS}
    assert listed - IMPLIED - set(re.findall(r"options\.(\w+)", code)) == set()


def test_forwarded_ap_write_can_carry_all_its_options():
    listed = {name for kind, names in served("ap") if kind in WRITES for name in names if name in OPTIONS}
    assert set() < listed - IMPLIED <= set(options_for("mput"))


def test_python_client_offers_the_options_of_the_table():
    offered = {name for each in vars(client_options).values() if is_typeddict(each) for name in each.__annotations__}
    sent_by_the_client_itself = {"expires_at_ms", "persist", "with_leader", "restore", "if_absent"}
    assert offered - NOT_IN_OPTIONS - {"keyspace"} == set(OPTIONS) - sent_by_the_client_itself
