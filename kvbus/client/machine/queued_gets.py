"""Gets that take their value from the put before them, so that a hot key does not cost a round trip for each call.

Consecutive puts on a key share a frame, but a get between two puts would end the frame. If the get was issued before
the first put is sent, it can take effect directly after that put, and then it can only return the put's value. The get
therefore leaves the queue without being sent, and the following puts join the frame.

A put that is already in flight cannot answer a get. Another client may have overwritten it before the get was issued.
"""

from collections.abc import Container, Sequence
from typing import NamedTuple

from kvbus.client.api.operation import Operation
from kvbus.client.machine.batching import Frame
from kvbus.client.replies import GetReply, Outcome, PutReply, revised_get
from kvbus.errors import ClientError, RequestTimeout

_OVERTAKEN = "the put before this get has failed, and a later put on the key may have been applied; get the key again"


class Resolution(NamedTuple):
    """The gets of a frame that have an outcome, and all its operations that must be sent again, in their order."""

    answers: list[tuple[Operation, Outcome]]
    retries: list[Operation]


def can_answer(put: Operation, get: Operation) -> bool:
    """Return whether both operations are plain, so that the put's reply has all that the get's reply needs."""
    return not (put.params.options or get.params.options) and put.ctx is None and type(put.value) is bytes


def resolve(frame: Frame, outcomes: Sequence[Outcome], retried: Container[Operation], now: float) -> Resolution:
    """Decide the gets of a frame from the outcomes of its puts, some of which are ``retried``.

    A get whose put has failed is sent after all. It may then see a later put of the frame, so it fails instead if its
    own caller has issued such a put.
    """
    puts = [*enumerate(zip(frame.operations, outcomes, strict=True))]
    last_applied = {(put.caller, put.key): place for place, (put, outcome) in puts if not _is_refusal(outcome)}
    # The latest put on each key that was not refused. A refused put leaves the key as it was.
    latest: dict[bytes | None, tuple[Operation, Outcome]] = {}
    resolution = Resolution([], [])
    for place, (put, outcome) in puts:
        if put in retried:
            resolution.retries.append(put)
            latest.pop(put.key, None)
        elif not _is_refusal(outcome):
            latest[put.key] = put, outcome
        source, reply = latest.get(put.key, (put, outcome))
        for get in (frame.gets or {}).get(put, ()):
            if isinstance(reply, PutReply) and can_answer(source, get):
                resolution.answers.append((get, _reply_of(source, reply)))
            elif get.caller is not None and last_applied.get((get.caller, get.key), place) > place:
                resolution.answers.append((get, RequestTimeout(_OVERTAKEN, details={"cause": "overtaken"})))
            else:
                get.due = now
                resolution.retries.append(get)
    return resolution


def _is_refusal(outcome: Outcome) -> bool:
    return isinstance(outcome, ClientError) and outcome.definite


def _reply_of(put: Operation, reply: PutReply) -> GetReply:
    assert type(put.value) is bytes, "only a plain put answers a get"
    if reply.rev is None:
        return GetReply([put.value], reply.ctx, reply.degraded, reply.acks)
    return revised_get([put.value], reply.rev)
