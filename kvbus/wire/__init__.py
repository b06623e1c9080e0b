"""Wire formats: the client protocol (PROTOCOL.md), the peer protocol (PEER_PROTOCOL.md) and strict CBOR."""
