"""Errors that originate in the client and are not part of the protocol, and the cause of a node's refusal."""

from collections.abc import Sequence

from kvbus.errors import (
    BadRequest,
    ClientError,
    KvbusError,
    Overloaded,
    TooLarge,
    Unauthorized,
    UnknownKeyspace,
    UnknownOp,
    Unsupported,
    WrongType,
)

PERMANENT = (BadRequest, TooLarge, Unauthorized, UnknownKeyspace, UnknownOp, Unsupported, WrongType)
"""The errors that waiting does not fix."""


class Siblings(KvbusError):
    """The key has several concurrent values. Merge ``values`` and write the result with ``ctx``.

    Args:
        values: The siblings.
        ctx: The causal context that records all of the siblings. It is None after a scan, which reads no contexts.
    """

    def __init__(self, values: Sequence[bytes], ctx: bytes | None) -> None:
        advice = (
            "use modify() to merge them"
            if ctx is None
            else "merge .values and put the result with ctx=.ctx, or use modify()"
        )
        super().__init__(f"{len(values)} siblings; {advice}")
        self.values = list(values)
        self.ctx = ctx

    def __reduce__(self) -> tuple[type[Siblings], tuple[list[bytes], bytes | None]]:
        return type(self), (self.values, self.ctx)


class InvalidValue(KvbusError, ValueError):
    """A value does not fit the type of its collection, or the ``result_type`` of its transaction.

    Args:
        key: The value's key.
        problem: What is wrong with the value.
    """

    def __init__(self, key: object, problem: str) -> None:
        super().__init__(f"key {key!r}: {problem}")
        self.key, self.problem = key, problem

    def __reduce__(self) -> tuple[type[InvalidValue], tuple[object, str]]:
        return type(self), (self.key, self.problem)


class Unreachable(ClientError):
    """The request was not sent before its deadline, because no node was reachable."""

    code = "unreachable"


class ClientOverloaded(Overloaded):
    """The request was not sent, because it waited too long behind the client's earlier requests."""


class LockTimeout(KvbusError):
    """A lock was not acquired in time, because another client holds it or the cluster did not respond."""


class LockLost(KvbusError):
    """A lock expired or could not be renewed in time, so another client may hold it."""


class LeaseLost(KvbusError):
    """A worker no longer has its job, because another worker has claimed it or it was removed. Nothing was written.

    ``with job`` also raises this error if the lease has ended and cannot be renewed.
    """


def rejected_field(error: ClientError) -> str | None:
    """Return the request field that the node does not know or cannot serve, or None if there is another cause."""
    field = error.details.get("field") if isinstance(error, BadRequest | Unsupported) else None
    return field if isinstance(field, str) else None
