"""The consistent hash ring: the positions of keys, partitions and virtual nodes.

The ring has 2^128 positions, which ``Q`` partitions divide into equal arcs. A key's position is its MurmurHash3_x64_128
with the first 64-bit word as the high half, so the partition is the top bits of that word.
Source: PROTOCOL.md, "Routing"; DeCandia et al., "Dynamo", 2007, §4.2 and §6.2 (strategy 3).

Each node is placed on the ring several times, as *virtual nodes*. The position of a virtual node is a *token*.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping
from itertools import chain

import mmh3

from kvbus.core.types import Partition

RING_BITS = 128
HASH_BITS = 64
MAX_PARTITIONS = 65_536
TOKENS_PER_NODE = 64
"""The number of virtual nodes that the node with the highest weight has.

Other nodes have proportionally fewer virtual nodes, but at least one.
"""


def key_hash(keyspace: str, key: bytes) -> int:
    """Return the first 64-bit word, unsigned, of the hash of ``keyspace ‖ 0x00 ‖ key``."""
    return mmh3.hash64(keyspace.encode() + b"\0" + key, 0, True, signed=False)[0]


def partition_shift(partitions: int) -> int:
    """Return the number of bits by which a key hash is shifted right to give its partition: 64 - log2 Q.

    Raises:
        ValueError: ``partitions`` is not a power of two from 1 to 65536.
    """
    if not 1 <= partitions <= MAX_PARTITIONS or partitions & (partitions - 1):
        raise ValueError(f"partitions = {partitions}: use a power of two from 1 to {MAX_PARTITIONS}, such as 64")
    return HASH_BITS - (partitions.bit_length() - 1)


def partition_of(hash_word: int, shift: int) -> Partition:
    """Return the partition of a key hash. ``shift`` comes from :func:`partition_shift`."""
    return Partition(hash_word >> shift)


def partition_position(partition: Partition, partitions: int) -> int:
    """Return the 128-bit position at which a partition's arc starts: ``partition / Q`` of the ring."""
    return int(partition) << (partition_shift(partitions) + RING_BITS - HASH_BITS)


def node_tokens(name: str, count: int) -> list[int]:
    """Return the ring positions of a node's first ``count`` virtual nodes, unsorted.

    The positions depend only on the name. A change of weight therefore adds or removes tokens at the end of the list
    and does not move the others.
    """
    stem = name.encode() + b"\0"
    words = (mmh3.hash64(stem + index.to_bytes(4, "little"), 0, True, signed=False) for index in range(count))
    return [high << HASH_BITS | low for high, low in words]


class Ring:
    """An immutable ring of the virtual nodes of all nodes.

    ``weights`` maps each node's name to its positive weight. The order of the mapping does not matter.
    """

    def __init__(self, weights: Mapping[str, float]) -> None:
        heaviest = max(weights.values(), default=1)
        placed: list[tuple[int, str]] = []
        self._tokens: dict[str, list[int]] = {}
        for name in sorted(weights):
            count = max(1, round(TOKENS_PER_NODE * (weights[name] / heaviest)))
            self._tokens[name] = sorted(node_tokens(name, count))
            placed.extend((token, name) for token in self._tokens[name])
        placed.sort()
        self._positions = [token for token, _ in placed]
        self._names = [name for _, name in placed]

    def walk(self, position: int) -> Iterator[str]:
        """Walk clockwise from ``position``, and yield each node's name when the walk first meets one of its tokens."""
        start = bisect_left(self._positions, position)
        seen: dict[str, None] = {}
        for index in chain(range(start, len(self._names)), range(start)):
            name = self._names[index]
            if name not in seen:
                seen[name] = None
                yield name
                if len(seen) == len(self._tokens):
                    return

    def distance(self, position: int, name: str) -> int:
        """Return the clockwise distance from ``position`` to the next token of the node ``name``."""
        tokens = self._tokens[name]
        index = bisect_left(tokens, position)
        return tokens[index] - position if index < len(tokens) else tokens[0] + (1 << RING_BITS) - position
