"""The counterpart of :mod:`kvbus.client.sync.subscripts`."""


class AsyncSubscripts[T]:
    """An asyncio collection has neither ``[]`` nor ``in``, because ``in`` cannot await a reply."""
