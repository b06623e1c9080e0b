"""The client's pure state machine: routing, batching, retries and cluster discovery.

The modules of this package use these terms:

- A *frame* is one request message, which may carry a batch of operations.
- A *seed* is an address that the caller supplied. The client learns the other addresses from the *topology*, which
  lists the members and the nodes that store each partition.
- A *replica set* is the set of nodes that store a partition.
- A *hello* is the first request on a connection. Its reply identifies the node.
- An error is *definite* if the operation had no effect.
"""
