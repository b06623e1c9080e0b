"""Typed keyspaces: the values and the writes that the clients, the wire protocol and both modes share."""
