"""Runs the backup code in a simulated cluster, and keeps the backed-up data in memory.

The backup code consists of *procedures*: generators that yield steps, such as a request to a node or a page of data to
store. The driver performs each step and sends the result back to the generator.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, cast

from kvbus.backup.manifest import KeyspaceBackup, StoredPage
from kvbus.backup.steps import FAILURES, AdminRequest, Blocking, Discover, Get, Parallel, Procedure, Sleep, Step, Store
from kvbus.core.backup.page import Page
from kvbus.errors import ClientError, RequestTimeout, error_from_map
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World

Callback = Callable[[Any], object]
_MAX_DELAY_SECONDS = 0.01
_MAX_PIN_DELAY_SECONDS = 0.1
"""Several writes fit between the pins of two nodes, and the pins still fit into the pause."""
_TOPOLOGY_SECONDS, _CONNECT_SECONDS = 1.0, 0.1


class SimulatedDriver:
    """Runs procedures in virtual time. Random delays make the nodes receive their requests at different times.

    Attributes:
        on_request: A callback that receives each request at the moment when it is sent.
        is_alive: False once the command has been killed. It then takes no further step.
    """

    def __init__(self, world: World, rng: Random) -> None:
        self._world, self._rng = world, rng
        self._clients: dict[str, PlainClient] = {}
        self._pages: list[bytes] = []
        self.on_request: Callable[[AdminRequest], object] = lambda request: None
        self.is_alive = True

    @property
    def now(self) -> float:
        """The virtual time of the driver's cluster."""
        return self._world.timeline.now

    def run(self, procedure: Procedure[Any], callback: Callback, result: object = None) -> None:
        """Send ``result`` to a procedure, and run the procedure to its end.

        ``callback`` receives the procedure's return value, or the ``ClientError`` that the procedure raises.
        """
        self._resume(procedure, callback, partial(procedure.send, result))

    def _resume(self, procedure: Procedure[Any], callback: Callback, advance: Callable[[], Step]) -> None:
        if not self.is_alive:
            return
        try:
            step = advance()
        except StopIteration as end:
            callback(end.value)
        except ClientError as error:
            callback(error)
        else:
            if isinstance(step, Blocking):
                resume = partial(self._resume, procedure, callback, partial(_call, procedure, step))
                self._world.timeline.at(self.now + self._rng.uniform(0, _MAX_DELAY_SECONDS), resume)
            else:
                self._perform(step, partial(self.run, procedure, callback))

    def pages(self, keyspace: KeyspaceBackup) -> list[Page]:
        """Return the pages of a keyspace in a backup."""
        return [Page.decode(self._pages[int(stored.name)]) for stored in keyspace.objects]

    def _perform(self, step: Step, callback: Callback) -> None:
        timeline = self._world.timeline
        if isinstance(step, AdminRequest):
            delay = self._rng.uniform(0, _MAX_PIN_DELAY_SECONDS if step.operation == "pin" else _MAX_DELAY_SECONDS)
            timeline.at(timeline.now + delay, partial(self._send_admin_request, step, callback))
        elif isinstance(step, Get):
            self._get(step, callback)
        elif isinstance(step, Discover):
            members = self._world.members()
            self._discover(self._rng.sample(members, len(members)), callback)
        elif isinstance(step, Parallel):
            self._run_all(step, callback)
        elif isinstance(step, Sleep):
            timeline.at(timeline.now + step.seconds, partial(callback, None))
        else:
            assert isinstance(step, Store)
            self._pages.append(step.page)
            callback((str(len(self._pages) - 1), len(step.page)))

    def _run_all(self, step: Parallel, callback: Callback) -> None:
        results: dict[int, object] = {}

        def finished(index: int, result: object) -> None:
            results[index] = result
            if len(results) == len(step.procedures):
                callback([results[each] for each in sorted(results)])

        if not step.procedures:
            callback([])
        for index, procedure in enumerate(step.procedures):
            self.run(procedure, partial(finished, index))

    def _send_admin_request(self, request: AdminRequest, callback: Callback) -> None:
        self.on_request(request)
        fields = {"op": f"admin.{request.operation}", "deadline_ms": request.deadline_ms, **request.fields}
        self._send(request.node, fields, request.deadline_ms / 1000, callback)

    def _get(self, get: Get, callback: Callback) -> None:
        def on_reply(reply: Fields | ClientError) -> None:
            callback(reply if isinstance(reply, ClientError) else reply["values"])

        fields = {"op": "get", "ks": get.keyspace, "key": get.key, "deadline_ms": get.deadline_ms}
        self._send(get.node, fields, get.deadline_ms / 1000, on_reply)

    def _discover(self, nodes: list[str], callback: Callback) -> None:
        def on_reply(reply: object) -> None:
            if isinstance(reply, ClientError) and len(nodes) > 1:
                self._discover(nodes[1:], callback)
            else:
                callback(reply)

        self._send(nodes[0], {"op": "topology"}, _TOPOLOGY_SECONDS, on_reply)

    def _send(self, node: str, fields: Fields, seconds: float, callback: Callback) -> None:
        """Send a request. Like a real client, wait for a connection until the request times out."""
        world = self._world

        def on_reply(reply: Fields | None) -> None:
            if reply is None:
                callback(RequestTimeout(f"{node} did not answer"))
            elif reply["ok"]:
                callback(reply)
            elif (error := cast("Fields", reply["error"]))["code"] == "unreachable" and seconds > _CONNECT_SECONDS:
                again = partial(self._send, node, fields, seconds - _CONNECT_SECONDS, callback)
                world.timeline.at(world.timeline.now + _CONNECT_SECONDS, again)
            else:
                callback(error_from_map(error))

        if node not in world.processes:
            on_reply(None)
            return
        # A node that has joined again under its old name has a new index.
        if node not in self._clients or self._clients[node].node != world.processes[node].index:
            self._clients[node] = world.open_plain_client(node)
        self._clients[node].ask(fields, on_reply, patience=seconds)


class SavedPages:
    """The pages of one keyspace of a backup that ``driver`` has taken, as the source of a restore."""

    def __init__(self, driver: SimulatedDriver, keyspace: KeyspaceBackup) -> None:
        self.pages = dict(zip(keyspace.objects, driver.pages(keyspace), strict=True))

    def read_page(self, stored: StoredPage) -> Page:
        return self.pages[stored]

    def cancel(self) -> None:
        """Do nothing, because no read waits."""


def _call(procedure: Procedure[Any], step: Blocking) -> Step:
    """Pass the result or the error of a blocking step to its procedure, and return the next step."""
    try:
        result = step.function()
    except FAILURES as error:
        return procedure.throw(error)
    return procedure.send(result)
