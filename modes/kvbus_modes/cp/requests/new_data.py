"""Separates new data, which a full disk refuses, from the writes that can free space."""

from collections.abc import Sequence
from dataclasses import replace

from kvbus.core.tick import Effects
from kvbus.errors import ClientError
from kvbus_modes.cp.frames import NotLeader, OperationResult
from kvbus_modes.cp.requests.group_request import (
    GroupRequest,
    Puts,
    Txn,
)
from kvbus_modes.cp.requests.pending import PendingRequest
from kvbus_modes.cp.requests.transactions import has_puts


def new_data_bytes(request: GroupRequest) -> int:
    """Return the size of the keys and values that a write stores. It is 0 for deletes and touches."""
    kind, keys, values, _, _ = request.rows()
    if kind == "touch" or (isinstance(request, Txn) and not has_puts(request)):
        return 0
    return sum(len(key) + len(value) for key, value in zip(keys, values, strict=True) if value is not None)


def keep_deletes(request: PendingRequest, error: ClientError) -> bool:
    """Reduce a batch of puts and deletes to the deletes, and return whether it has any. The puts get ``error``."""
    whole, respond = request.group_request, request.on_response
    if not isinstance(whole, Puts) or whole.kind != "put" or None not in whole.values:
        return False
    deletes = [at for at, value in enumerate(whole.values) if value is None]

    def respond_to_all(response: Sequence[OperationResult] | NotLeader, term: int, now: float, out: Effects) -> None:
        if not isinstance(response, NotLeader):
            results = dict(zip(deletes, response, strict=True))
            response = [results.get(at, error) for at in range(len(whole.keys))]
        respond(response, term, now, out)

    request.on_response = respond_to_all
    request.group_request = replace(
        whole,
        keys=[whole.keys[at] for at in deletes],
        values=[None] * len(deletes),
        expected=[whole.expected[at] for at in deletes],
    )
    return True
