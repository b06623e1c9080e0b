"""The rule of half a deadline, and the errors for operations that received no reply."""

from kvbus.client.api.operation import Operation
from kvbus.client.failures import ClientOverloaded, Unreachable
from kvbus.client.machine.node_selection import NodeLinks
from kvbus.client.replies import Outcome
from kvbus.core.operations import WRITES
from kvbus.errors import RequestTimeout, Unauthorized

_RETRY_AFTER_MS = 100


def is_past_halfway(operation: Operation, now: float) -> bool:
    """Return whether an operation has used half of its deadline.

    A write that is sent late may time out, which leaves its outcome unknown. Until this point, no queue of the client
    refuses an operation. After it, the client stops delaying the operation for a better node or for an overload to end.
    """
    return operation.deadline - operation.params.deadline_ms / 2000 <= now


def timeout(operation: Operation, address: str) -> Outcome:
    """Return the error for an operation that was sent to ``address`` and timed out."""
    if operation.kind in WRITES:
        return unknown_outcome(f"no answer from {address} within {operation.params.deadline_ms} ms", "deadline")
    return no_answer(operation, address)


def no_answer(operation: Operation, address: str) -> Outcome:
    """Return the error for an operation that had no effect and timed out waiting for ``address``."""
    message = f"no answer from {address} within {operation.params.deadline_ms} ms"
    fix = "retry, set a longer deadline_ms, or check that this is a node's client address"
    return RequestTimeout(f"{message}; {fix}", details={"cause": "deadline"})


def unknown_outcome(message: str, cause: str) -> Outcome:
    return RequestTimeout(f"{message}; a write may have been applied, or may still be", details={"cause": cause})


def closed_in_flight() -> Outcome:
    return unknown_outcome("the client was closed before the answer came", "client closed")


def queue_timeout() -> Outcome:
    message = "too many operations were issued before it; issue fewer at a time or set a longer deadline_ms"
    return ClientOverloaded(message, details={"retry_after_ms": _RETRY_AFTER_MS})


def unreachable(links: NodeLinks) -> Outcome:
    if links.all_unauthorized:
        by_reason: dict[str, list[str]] = {}
        for name, node in links.nodes.items():
            by_reason.setdefault(node.failure, []).append(name)
        return Unauthorized("; ".join(f"{', '.join(names)}: {reason}" for reason, names in by_reason.items()))
    tried = [f"{name} ({node.failure})" if node.failure else name for name, node in links.nodes.items()]
    return Unreachable(f"none of {', '.join(tried)} could be reached; start a node or give other addresses")
