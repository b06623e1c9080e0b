"""Generate traffic for the dashboards: endlessly read and write 1,000 random keys at the URL kvbus://HOST,….

Half of the traffic goes to the URL's keyspace, and half to a CP keyspace with a quota. The program adds that keyspace
to the running cluster, so the nodes' settings stay valid for volumes that were created without it.
"""

import sys
from random import randrange
from threading import Thread
from time import sleep

from kvbus import Client
from kvbus.errors import ClientError, UnknownKeyspace

CP_KEYSPACE = {"name": "traffic", "mode": "cp", "quota_bytes": 100_000_000}


def send_request(client: Client, keyspace: str | None) -> None:
    key = b"traffic:%d" % randrange(1000)
    try:
        if randrange(3):
            client.get(key, keyspace=keyspace)
        else:
            client.put(key, b"%d" % randrange(1_000_000), keyspace=keyspace)
    except UnknownKeyspace:
        if keyspace is None:
            raise
        client.admin("keyspace", CP_KEYSPACE)


def send_requests(client: Client, keyspace: str | None) -> None:
    while True:
        try:
            send_request(client, keyspace)
        except ClientError as error:
            print(error, flush=True)
        sleep(0.01)


with Client.from_url(sys.argv[1]) as shared:
    # The AP traffic continues while CP requests wait for a majority.
    Thread(target=send_requests, args=(shared, CP_KEYSPACE["name"]), daemon=True).start()
    send_requests(shared, None)
