"""The thread that waits for descriptors on behalf of an event loop."""

import asyncio
import threading
from socket import socketpair

from kvbus.client.aio.reader_thread import ReaderThread


def join_threads():
    for thread in threading.enumerate():
        if thread.name == "kvbus-readers":
            thread.join(10)
            assert not thread.is_alive()


def test_callbacks_run_in_the_loop_and_the_thread_ends_with_the_last_descriptor():
    async def receive_twice(readers):
        received = asyncio.Queue()

        def read(end):
            received.put_nowait((end.recv(9), threading.current_thread()))

        (first, first_peer), (second, second_peer) = socketpair(), socketpair()
        with first, first_peer, second, second_peer:
            # The second descriptor is added while the thread waits for the first.
            for end, peer in ((first, first_peer), (second, second_peer)):
                readers.add_reader(end.fileno(), read, end)
                peer.send(b"reply")
                assert await received.get() == (b"reply", threading.current_thread())
            for end in (first, second):
                readers.remove_reader(end.fileno())
            await asyncio.to_thread(join_threads)

    async def main():
        readers = ReaderThread(asyncio.get_running_loop())
        for _ in range(2):
            await receive_twice(readers)

    asyncio.run(main())


def test_thread_ends_when_the_loop_has_closed_with_a_descriptor_left():
    loop, (end, peer) = asyncio.new_event_loop(), socketpair()
    with end, peer:
        ReaderThread(loop).add_reader(end.fileno(), end.recv, 9)
        loop.close()
        peer.send(b"reply")
        join_threads()
