"""Generate traffic for the dashboards: endlessly read and write 1,000 random keys at the URL kvbus://HOST,…."""

import sys
from random import randrange
from time import sleep

from kvbus import Client
from kvbus.errors import ClientError

with Client.from_url(sys.argv[1]) as client:
    while True:
        key = b"traffic:%d" % randrange(1000)
        try:
            if randrange(3):
                client.get(key)
            else:
                client.put(key, b"%d" % randrange(1_000_000))
        except ClientError as error:
            print(error, flush=True)
        sleep(0.005)
