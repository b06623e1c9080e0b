"""Raft as a pure state machine, without keys, sockets, clocks or threads. Start reading at ``group.py``."""
