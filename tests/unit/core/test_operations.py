"""The table of operations is consistent, and it agrees with the protocol specification."""

from __future__ import annotations

from pathlib import Path

import kvbus.wire
from kvbus.core.operations import BATCH_FOR, KEY_KINDS, OPERATIONS
from kvbus.core.topology.features import FEATURES


def test_writes_and_admin_operations_need_their_roles() -> None:
    for name, spec in OPERATIONS.items():
        assert not spec.is_write or spec.role == "write", name
        assert spec.role != "admin" or name.startswith("admin."), name


def test_batch_agrees_with_its_single_operation() -> None:
    for kind, name in BATCH_FOR.items():
        single, batch = OPERATIONS[kind], OPERATIONS[name]
        assert (batch.role, batch.is_write, batch.reply) == (single.role, single.is_write, single.reply)


def test_key_operations_that_a_released_version_lacks_are_gated() -> None:
    gated = {kind for feature in FEATURES.values() for kind in feature.operations}
    assert KEY_KINDS - gated == {"get", "put", "delete", "cas"}


def test_protocol_specification_names_every_operation() -> None:
    folder = Path(kvbus.wire.__file__).parent
    page = (folder / "PROTOCOL.md").read_text() + (folder / "ADMIN_PROTOCOL.md").read_text()
    assert [name for name in OPERATIONS if f"`{name}`" not in page] == []
