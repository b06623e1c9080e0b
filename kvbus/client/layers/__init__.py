"""The features that are built on a client's public calls.

Each module is written for asyncio, and ``make twins`` generates the blocking module of the same name in ``sync``.
"""
