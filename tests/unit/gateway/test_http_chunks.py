"""The gateway's HTTP parser joins tiny chunks, and reads every body as h11 does."""

import h11
from hypothesis import given, settings
from hypothesis import strategies as st

from kvbus.gateway.http.connection import _Parser

HEAD = b"PUT / HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n"
DATA = st.lists(st.sampled_from([b"\r\n", b"1", b"0", b"a", bytes(15), bytes(49)]), min_size=1, max_size=5).map(
    b"".join
)
SIZE_LINES = st.sampled_from([b"%x", b"%X", b"%04x", b"%x;name=1", b"%x "])
CHUNKS = st.builds(lambda line, data: b"%b\r\n%b\r\n" % (line % len(data), data), SIZE_LINES, DATA)


def read(parser, pieces):
    """Return the pieces of the body, and the kind of the last event or error."""
    body, event = [], None
    try:
        for piece in filter(None, pieces):
            parser.receive_data(piece)
            while (event := parser.next_event()) not in (h11.NEED_DATA, h11.PAUSED):
                if type(event) is h11.Data:
                    body.append(bytes(event.data))
    except h11.RemoteProtocolError as error:
        return body, type(error)
    return body, parser.their_state


@settings(max_examples=100, deadline=None)
@given(
    st.lists(CHUNKS, max_size=10), st.integers(0, 500), st.sampled_from([b"", b"", b"1", b"\n"]), st.integers(0, 500)
)
def test_body_is_that_of_h11(chunks, flaw_at, flaw, split_at):
    body = b"".join(chunks) + b"0\r\n\r\n"
    body = body[:flaw_at] + flaw + body[flaw_at:]
    pieces = [HEAD + body[:split_at], body[split_at:]]
    (ours, our_end), (theirs, their_end) = (read(kind(h11.SERVER), pieces) for kind in (_Parser, h11.Connection))
    assert (b"".join(ours), our_end) == (b"".join(theirs), their_end)


def test_tiny_chunks_become_one_event():
    assert read(_Parser(h11.SERVER), [HEAD + b"1\r\na\r\n" * 1000 + b"0\r\n\r\n"]) == ([b"a" * 1000], h11.DONE)


def test_body_is_read_if_h11_renames_its_private_buffer():
    class RenamedBuffer:
        def __init__(self, buffer):
            self.buffer = buffer

        def __getattr__(self, name):
            return getattr(self.buffer, "missing" if name == "_data" else name)

        def __iadd__(self, data):
            self.buffer += data
            return self

        def __len__(self):
            return len(self.buffer)

    parser = _Parser(h11.SERVER)
    parser._receive_buffer = RenamedBuffer(parser._receive_buffer)
    assert read(parser, [HEAD + b"1\r\na\r\n" * 3 + b"0\r\n\r\n"]) == ([b"a"] * 3, h11.DONE)
