"""Three real nodes in one process, with the settings of ``kvbus cluster up``."""

import sys
from collections import Counter
from functools import partial
from pathlib import Path
from time import sleep
from unittest.mock import patch

import structlog
from structlog.typing import EventDict

from benchmarks.request_cost.lockstep import NEVER_SECONDS, START_SECONDS, Lockstep, wait_for_delivery
from kvbus.client.transport.connection import DealerConnection
from kvbus.config.loader import load_config
from kvbus.local.folder import HOST, PORTS_PER_NODE
from kvbus.runtime.disk.sync_thread import SyncThread
from kvbus.runtime.server import Server
from kvbus.runtime.transport.back_pressure import BackPressure

IDLE_STEP_SECONDS = 0.05
_NODES = 3
_ELECTION_SECONDS = 4
_RECONNECT_SECONDS = 0.25
"""The time within which ZeroMQ retries every refused connection."""
_CONFIG = """
node = {{ name = "{name}", data_dir = "{name}" }}
listen = {{ {endpoints}, http = "{http}" }}
cluster.name = "meter"
cluster.existing = false
cluster.replicas = 3
cluster.raft_groups = 8
cluster.copysets = true
cluster.initial_members = [{members}]
gossip.every_s = 0.5
faults.enabled = true
keyspaces.default.mode = "{mode}"
keyspaces.tagged = {{ mode = "{mode}", placement = "tags" }}
"""


class Cluster:
    """Starts the nodes with their files in ``folder``. They run until the process exits."""

    def __init__(self, lockstep: Lockstep, mode: str, folder: Path, base_port: int) -> None:
        ports = {f"n{number}": base_port + number * PORTS_PER_NODE for number in range(_NODES)}
        self.addresses = [f"tcp://{HOST}:{port}" for port in ports.values()]
        self._events = Counter[str]()
        structlog.configure([self._on_log_event])
        # This thread runs after a period of CPU time, so its bytecodes would depend on the machine.
        patch.object(BackPressure, "start").start()
        # The connections are checked whenever the process has grown, which depends on the allocator.
        patch("kvbus.runtime.transport.message_limit.resident_meter", return_value=lambda: 0).start()
        # The sockets have no heartbeats here, so a real silence says nothing about a connection.
        patch.object(DealerConnection, "is_stale", return_value=False).start()
        # The phase of the clock polls depends on a race at start-up, so they would fall into a case only in some runs.
        patch("kvbus.cluster.clock._POLL_SECONDS", NEVER_SECONDS).start()
        # A probe is answered here at the instant of its sending, which a check in that phase takes for no answer.
        patch("kvbus.core.health.hang_detector._CHECK_SECONDS", NEVER_SECONDS).start()
        servers = [Server(load_config(_write_config(folder, name, ports, mode), {})) for name in ports]
        # The disk counts as fast, however long its thread waits for a core.
        open_syncer = partial(SyncThread, fast_seconds=NEVER_SECONDS)
        self._tasks = [lockstep.add_loop().create_task(server.run(open_syncer)) for server in servers]
        lockstep.run_round()
        # ZeroMQ reconnects in real time, so the virtual clock does not advance until all links are up.
        while self._events["link_up"] < _NODES * (_NODES - 1):
            sleep(_RECONNECT_SECONDS)
            wait_for_delivery()
            lockstep.run_until(START_SECONDS)
            for task in self._tasks:
                if task.done():
                    raise RuntimeError("a node did not start") from task.exception()
        lockstep.run_until(START_SECONDS + _ELECTION_SECONDS, IDLE_STEP_SECONDS)

    def _on_log_event(self, logger: object, level: str, fields: EventDict) -> EventDict:
        self._events[fields["event"]] += 1
        if level != "info":
            print(*structlog.processors.format_exc_info(logger, level, fields).values(), file=sys.stderr)
        raise structlog.DropEvent


def _write_config(folder: Path, name: str, ports: dict[str, int], mode: str) -> Path:
    def endpoints(member: str) -> str:
        purposes = enumerate(("client", "peer", "gossip"), ports[member])
        return ", ".join(f'{purpose} = "tcp://{HOST}:{port}"' for port, purpose in purposes)

    members = ", ".join(f'{{ name = "{member}", {endpoints(member)} }}' for member in ports)
    http, path = f"{HOST}:{ports[name] + 3}", folder / f"{name}.toml"
    text = _CONFIG.format(name=name, endpoints=endpoints(name), http=http, members=members, mode=mode)
    (folder / name).mkdir(parents=True)
    path.write_text(text, encoding="utf-8")
    return path
