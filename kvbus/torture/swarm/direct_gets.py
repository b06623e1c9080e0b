"""A reader of the CP registers that runs the real client, so that its gets go directly to a read quorum.

No network partition separates it from a node, so it can reach a deposed leader and that leader's successor at once.
"""

from random import Random

from kvbus.client.api import requests
from kvbus.client.api.options import default_params
from kvbus.client.replies import GetReply
from kvbus.sim.timeline import Timeline
from kvbus.testing.recorder import Recorder
from kvbus.torture.workloads.registers import DEADLINE_MS, register_key
from kvbus.torture.workloads.script import Script, ScriptOperation

CLIENT_NUMBER = 100
GETS_PER_SECOND = 20.0


def read_registers(timeline: Timeline, rng: Random, recorder: Recorder, keyspace: str, keys: int, end: float) -> Script:
    """Read one of the current registers at a time, until the virtual time ``end``."""
    started_at, params = timeline.now, default_params(keyspace, DEADLINE_MS)
    while timeline.now < end:
        key = register_key(timeline.now - started_at, rng.randrange(keys))
        number = recorder.begin(timeline.now, CLIENT_NUMBER, "get", key)
        reply = yield requests.get(ScriptOperation, params, key, {})
        if isinstance(reply, GetReply):
            recorder.end(number, timeline.now, "ok", found=[value.decode() for value in reply.values], rev=reply.rev)
        else:
            recorder.end(number, timeline.now, "unknown")
        yield rng.expovariate(GETS_PER_SECOND)
