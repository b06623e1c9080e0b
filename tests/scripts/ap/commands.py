"""The commands of the AP scripts, which drive whole nodes on a test bench.

Periodic jobs run only when a command starts them. A version appears as ``value n1:3 saw {n1:1-2}``, which gives its dot
and its context. Dots are shown without their version epoch. The output shows peer messages only after ``trace``.
"""

from kvbus.core.keyspace import AFTER_ALL, ENGINE_HEAD_BYTES, partition_of_key
from kvbus.wire.peer_frames import HEAD_BYTES, unpack_head
from kvbus_modes.ap import frames
from kvbus_modes.ap.repair import anti_entropy_frames as repair_frames
from kvbus_modes.ap.repair.anti_entropy import ANTI_ENTROPY_JOB
from kvbus_modes.ap.repair.two_rounds import GARBAGE_COLLECTION_JOB
from kvbus_modes.ap.versions.context import Context
from kvbus_modes.ap.versions.record import decode_record
from tests.scripts.runner import index_of, name_of
from tests.sim.support.bench import Bench
from tests.sim.support.repairs import fill

DELAY_SECONDS = 0.001
SETTLE_SECONDS = 0.1
"""The time that passes after each command, so that the messages that it has caused arrive."""
COLLECTION_INTERVAL_SECONDS = 15


class Commands:
    def __init__(self):
        self._contexts, self._traced = {"none": b""}, ()
        # The kind of each repair request, by sender and batch id. The format of the response depends on it.
        self._requests = {}

    def cluster(self, size):
        """Start nodes with N = 3 and R = W = 2."""
        self._bench = Bench(int(size), partitions=4)
        self._bench.network.delay_seconds = (DELAY_SECONDS, DELAY_SECONDS)
        self._bench.network.tap = self._show_frames
        self.wait(1)

    def trace(self, *kinds):
        """Show the peer messages of the given kinds from now on."""
        self._traced = kinds

    def wait(self, seconds):
        self._bench.time.run(float(seconds))

    def crash(self, *nodes):
        for node in nodes:
            self._bench.crash(index_of(node))

    def start(self, *nodes):
        for node in nodes:
            self._bench.start(index_of(node))
        self.wait(1)

    def lose(self, sender, receiver):
        """Drop the messages from one node to another until ``heal``. Their link stays up, so no hints are kept."""
        self._bench.network.cut[index_of(sender), index_of(receiver)] = None

    def heal(self):
        self._bench.network.cut.clear()

    def put(self, node, key, value, **options):
        """Write through a node. ``ctx`` names an earlier reply, or is ``none``. This reply is named after the value."""
        self._ask(node, "put", key, value, options, value=value.encode())

    def delete(self, node, key, **options):
        self._ask(node, "delete", key, "delete", options)

    def get(self, node, key, **options):
        """Read through a node. The reply is named ``get``."""
        self._ask(node, "get", key, "get", options)

    def fill(self, count):
        """Write further keys to all replicas."""
        fill(self._bench, int(count), size=1, w=3)

    def repair(self, node):
        """Run a node's periodic anti-entropy."""
        self._bench.deliver(index_of(node), lambda tick: tick.jobs.append(ANTI_ENTROPY_JOB))
        self.wait(1)

    def collect(self, seconds):
        """Let time pass while all nodes run their periodic tombstone collection."""
        for _ in range(int(seconds) // COLLECTION_INTERVAL_SECONDS):
            for node in self._bench.nodes:
                self._bench.deliver(node, lambda tick: tick.jobs.append(GARBAGE_COLLECTION_JOB))
            self.wait(COLLECTION_INTERVAL_SECONDS)

    def owners(self, key):
        print(*map(name_of, self._bench.owners(key.encode())))

    def replicas(self, key):
        """Show the record that each node stores for a key."""
        for node, engine in self._bench.engines.items():
            records = [record for stored, record in engine.scan(b"", AFTER_ALL) if user_key(stored) == key]
            state = " (down)" if node in self._bench.down else ""
            print(f"{name_of(node)}{state}: {describe_record(records[0] if records else None)}")

    def _ask(self, node, op, key, reply_name, options, **fields):
        fields |= {name: self._contexts[word] if name == "ctx" else int(word) for name, word in options.items()}
        reply = self._bench.ask(index_of(node), op, key=key.encode(), **fields)
        if reply["ok"]:
            self._contexts[reply_name] = reply["ctx"]
            values = f"[{b', '.join(reply['values']).decode()}]" if op == "get" else "ok"
            degraded = " degraded" if reply.get("degraded") else ""
            print(f"{values}{degraded} ctx={describe_context(Context.from_bytes(reply['ctx']))}")
        else:
            print(f"{reply['error']['code']}, {'not applied' if reply['error']['definite'] else 'outcome unknown'}")
        self.wait(SETTLE_SECONDS)

    def _show_frames(self, way, sent):
        for frame in sent:
            kind, details = self._describe(way, frame)
            if kind in self._traced and details:
                arrow = "-x" if way in self._bench.network.cut else "->"
                print(name_of(way[0]), arrow, name_of(way[1]), kind, details)

    def _describe(self, way, frame):
        """Return a frame's kind and contents. A frame without contents, which only confirms others, is not shown."""
        if frame[0] not in frames.FRAME_KINDS:
            return None, ""
        head, payload = unpack_head(frame), frame[HEAD_BYTES:]
        if head.kind == repair_frames.ANSWER:
            kind = self._requests.get((way[1], head.batch))
            return kind, "" if head.flags & repair_frames.IN_PROGRESS else describe_answer(kind, payload)
        kind, details = describe_request(head, frame)
        self._requests[way[0], head.batch] = kind if details else None
        return kind, details


def describe_request(head, frame):
    payload = frame[HEAD_BYTES:]
    match head.kind:
        case frames.WRITE:
            pairs = zip(*frames.decode_keys_and_records(frame, frames.WRITE_HEAD_BYTES), strict=True)
            return "WRITE", "; ".join(f"{user_key(key)}: {describe_record(record)}" for key, record in pairs)
        case frames.READ:
            return "READ", describe_keys(frames.decode_keys(frame))
        case frames.READ_ANSWER:
            return "READ", "answer: " + "; ".join(map(describe_record, frames.decode_read_answer(frame)[0]))
        case repair_frames.ROOTS:
            return "ROOTS", f"of {len(repair_frames.decode_numbers(payload))} partitions"
        case repair_frames.BUCKETS if head.flags & repair_frames.SUMS:
            request = repair_frames.SumsRequest.decode(payload)
            return "SUMS", f"of {describe_buckets(request.buckets)} in partition {partition_of_key(request.prefix)}"
        case repair_frames.BUCKETS if head.flags & repair_frames.KEYS:
            return "KEYS", f"of {describe_buckets(repair_frames.KeysRequest.decode(payload).buckets)}"
        case repair_frames.WANTED:
            return "WANTED", describe_keys(repair_frames.decode_wanted(frame))
        case repair_frames.COLLECT:
            return "COLLECT", describe_keys(repair_frames.decode_fingerprints(frame))
        case repair_frames.PURGE:
            return "PURGE", describe_keys(repair_frames.decode_fingerprints(frame))
    return None, ""


def describe_answer(kind, payload):
    match kind:
        case "ROOTS":
            return f"answer: partitions {list(repair_frames.decode_numbers(payload))} differ"
        case "KEYS":
            return f"answer: {describe_keys(repair_frames.KeyRange.decode(payload).fingerprints)}"
        case "COLLECT":
            return f"answer: {'agreed' if payload and all(payload) else 'refused'}"
    return ""


def describe_buckets(buckets):
    return f"bucket {next(iter(buckets))}" if len(buckets) == 1 else f"{len(buckets)} buckets"


def user_key(engine_key):
    return engine_key[ENGINE_HEAD_BYTES:].decode()


def describe_keys(engine_keys):
    return " ".join(map(user_key, engine_keys))


def describe_record(record):
    return " and ".join(map(describe_version, decode_record(record))) if record else "nothing"


def describe_version(version):
    (server, _), counter = version.dot
    value = "tombstone" if version.value is None else version.value.decode()
    return f"{value} {name_of(server)}:{counter} saw {describe_context(version.context)}"


def describe_context(context):
    ranges = [
        f"{name_of(server)}:{first}" + (f"-{last}" if last > first else "")
        for (server, _), first, last in context.dots()
    ]
    return "{" + " ".join(ranges) + "}"
