"""Separates new data, which a full disk refuses, from the writes that can free space."""

from kvbus.errors import ClientError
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
    whole = request.group_request
    if not isinstance(whole, Puts) or whole.kind != "put" or None not in whole.values:
        return False
    request.refuse_rows({at: error for at, value in enumerate(whole.values) if value is not None})
    return True
