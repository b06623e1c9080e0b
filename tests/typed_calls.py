"""Performs the operations of the typed workload with the public calls of a blocking client."""

from kvbus import ClientError
from kvbus.torture.workloads.typed import COUNTER, SET, type_of


def perform(client, mode, operation, clock):
    """Call the client, and record the times and the outcome in ``operation``. An error is recorded and raised."""
    options = {"cl": "quorum"} if mode == "ap" and operation.is_strict and not operation.is_final else {}
    operation.start = clock()
    try:
        operation.found = _call(client, operation, options)
    except ClientError as error:
        operation.outcome = "failed" if error.definite else "unknown"
        raise
    operation.outcome, operation.end = "ok", clock()


def _call(client, operation, options):
    kind, key, slot = operation.kind, operation.key, operation.slot
    if kind == "incr":
        return client.incr(key, int(slot), **options)
    if kind == "read" and type_of(key) == COUNTER:
        return int(client.get(key, **options).value or 0)
    if kind == "read" and type_of(key) == SET:
        return {member.decode(): "" for member in client.members(key, **options)}
    if kind == "read":
        return {name.decode(): value.decode() for name, value in client.fields(key, **options).items()}
    if kind == "delete":
        client.delete(key, **options)
    elif type_of(key) == SET:
        operation.has_removed = bool((client.add if kind == "add" else client.remove)(key, slot, **options).removed)
    else:
        operation.has_removed = bool(client.set_fields(key, {slot: operation.value or None}, **options).removed)
    return None
