"""A TCP relay that imitates a long link. ``delaying_relay.py SECONDS ADDRESS...`` prints one address for each."""

import asyncio
import sys
from contextlib import suppress
from functools import partial


async def pump(seconds, reader, writer):
    """Pass the bytes and the end of a connection on after a delay."""
    with suppress(OSError):
        while data := await reader.read(65_536):
            asyncio.get_running_loop().call_later(seconds, lambda data=data: writer.is_closing() or writer.write(data))
    await asyncio.sleep(seconds)
    writer.close()


async def relay(seconds, address, reader, writer):
    try:
        far_reader, far_writer = await asyncio.open_connection(*address.removeprefix("tcp://").split(":"))
    except OSError:
        writer.close()
    else:
        await asyncio.gather(pump(seconds, reader, far_writer), pump(seconds, far_reader, writer))


async def main(seconds, addresses):
    async with asyncio.TaskGroup() as connections:

        def accept(address, reader, writer):
            connections.create_task(relay(seconds, address, reader, writer))

        for address in addresses:
            server = await asyncio.start_server(partial(accept, address), "127.0.0.1", 0, backlog=1024)
            print(f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1]), sys.argv[2:]))
