"""The Redis protocol of the gateway.

A request passes through these modules:

1. ``parser`` splits a connection's bytes into requests.
2. ``connection`` applies backpressure and sends the replies in request order.
3. ``session`` holds a client's state, and turns each command on keys, or each transaction, into a job.
4. ``scheduler`` orders the jobs of each key and each connection, and batches them.
5. ``execution`` commits the jobs' changes, and after a conflict takes turns with other gateways. For each attempt,
   ``evaluation`` reads the keys and runs the ``commands`` and ``scripts`` on a ``view`` of them.
6. ``requests.store`` sends the requests to the cluster and retries them during a failover.
"""
