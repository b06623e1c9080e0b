"""The state that the connections of the Redis listener share."""

import resource
from collections import defaultdict
from itertools import count
from typing import NamedTuple

import structlog

from kvbus.gateway.clock import SYSTEM_CLOCK, Clock
from kvbus.gateway.listeners import Gateway
from kvbus.gateway.redis.requests.store import RefusalLog, Store
from kvbus.gateway.redis.scans import Scans
from kvbus.gateway.redis.scheduler import Scheduler
from kvbus.gateway.redis.scripts.cache import ScriptCache
from kvbus.gateway.redis.scripts.pool import Pool
from kvbus.gateway.redis.tasks import Tasks
from kvbus.gateway.users import User


class Database(NamedTuple):
    """One keyspace as one user sees it."""

    scheduler: Scheduler
    scans: Scans


class Service:
    """The gateway, and the databases that its Redis clients have used."""

    def __init__(self, gateway: Gateway, clock: Clock = SYSTEM_CLOCK) -> None:
        self.gateway, self.clock = gateway, clock
        self.max_clients = _affordable_clients(gateway.settings.redis_max_clients)
        self.tasks = Tasks()
        self.started = clock.monotonic()
        self.client_ids = count(1)
        self.accepted_connections = self.rejected_connections = 0
        self._refusals = RefusalLog()
        self.script_pool = Pool(clock)
        self.script_caches: defaultdict[User, ScriptCache] = defaultdict(ScriptCache)
        self._databases: dict[tuple[User, str], Database] = {}

    async def close(self) -> None:
        await self.tasks.cancel_all()
        await self.script_pool.close()

    def database(self, user: User, number: int) -> Database:
        keyspace = self.gateway.settings.databases[number]
        if (user, keyspace) not in self._databases:
            numbers = tuple(each for each, name in self.gateway.settings.databases.items() if name == keyspace)
            store = Store(user, keyspace, self.gateway.settings.redis_deadline_ms, numbers, self._refusals, self.clock)
            self._databases[user, keyspace] = Database(Scheduler(store, self.tasks), Scans(store))
        return self._databases[user, keyspace]


def _affordable_clients(wanted: int) -> int:
    """Leave half of the process's open files to HTTP clients and to the connections to the nodes."""
    open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if not 0 <= open_files < 2 * wanted:
        return wanted
    structlog.get_logger().warning(
        "redis_max_clients_reduced",
        max_clients=open_files // 2,
        advice=f"allow {2 * wanted} open files (ulimit -n, LimitNOFILE), or lower --redis-max-clients",
    )
    return open_files // 2
