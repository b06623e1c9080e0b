"""The client decodes a reply into one outcome per operation, in order."""

import pytest

from kvbus.client.replies import GetReply, MalformedReply, PutReply, outcomes
from kvbus.errors import TooLarge

RECEIPT, WAY = {"mode": "ap"}, {"ring": 7}
WORTH = {"degraded": True, "acks": 1, "receipt": RECEIPT}


def test_get_batch_decodes_every_field() -> None:
    reply = {"ok": True, "values": [[b"a"], []], "ctxs": [b"c", None], **WORTH, "explain": WAY}
    assert outcomes("get", 2, True, reply) == [
        GetReply(values=[b"a"], ctx=b"c", degraded=True, acks=1, receipt=RECEIPT, explain=WAY),
        GetReply(values=[], ctx=None, degraded=True, acks=1, receipt=RECEIPT, explain=WAY),
    ]


def test_put_batch_decodes_every_field() -> None:
    found = outcomes("put", 2, True, {"ok": True, "ctxs": [b"c", b"d"], **WORTH})
    assert found == [PutReply(ctx=token, degraded=True, acks=1, receipt=RECEIPT) for token in (b"c", b"d")]
    assert [type(each) for each in found] == [PutReply, PutReply]


def test_an_operation_of_a_batch_has_its_own_error() -> None:
    error = {"code": "too_large", "message": "full", "definite": True}
    reply = {"ok": True, "values": [[b"a"], []], "ctxs": [b"c", None], "errors": [[1, error]]}
    first, second = outcomes("get", 2, True, reply)
    assert first == GetReply([b"a"], b"c")
    assert isinstance(second, TooLarge)


@pytest.mark.parametrize(
    "reply",
    [{"ok": True}, {"ok": True, "values": [[b"a"]]}, {"ok": True, "values": [[b"a"], []], "ctxs": [b"c"]},
     {"ok": True, "values": [[b"a"], []], "errors": [[2, {}]]}, {"ok": True, "values": 5}],
)  # fmt: skip
def test_column_of_the_wrong_length_is_a_malformed_reply(reply: dict[str, object]) -> None:
    with pytest.raises(MalformedReply):
        outcomes("get", 2, True, reply)
