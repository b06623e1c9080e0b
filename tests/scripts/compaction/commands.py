"""The commands of the compaction scripts, which drive an LSM engine with tiny tables and draw its levels.

The keys are the letters a to z, and a capital letter is a tombstone. Each line of a drawing is one run, with the newest
first. ``a─b───d`` is a table, ``a═b═══d`` is an input of the compaction that is shown, and ``│`` is a guard.
"""

from bisect import bisect_left
from contextlib import redirect_stdout
from math import inf
from string import ascii_lowercase

from kvbus.core.keyspace import Keyspace
from kvbus.sim.disk import MemoryDisk
from kvbus_storage import EngineOptions
from kvbus_storage.lsm.shape.guards import guards_in
from kvbus_storage.tombstone import TOMBSTONE
from tests.unit.storage.lsm_workload import opened

KEYS = {letter: Keyspace(name="default").engine_head(0) + letter.encode() for letter in ascii_lowercase}
SIZES = {"table_bytes": 1024, "guard_bytes": 2048, "level1_bytes": 16384, "level0_runs": 2}


class Commands:
    def engine(self, record_bytes=250, **sizes):
        """Open an engine whose compactions wait for a command. By default, a table holds four records."""
        sizes = {name: int(size) for name, size in (SIZES | sizes).items()}
        options = EngineOptions(block_bytes=64, compression="none", compaction_bytes_s=1 << 40, **sizes)
        self._engine, self._worker = opened(MemoryDisk(), options)
        self._record, self._allowed_picks = bytes(int(record_bytes)), 0
        picker = self._engine._maintenance._picker
        self._pick, picker.pick = picker.pick, self._pick_if_allowed

    def flush(self, *words):
        """Write and flush keys, which are given as letters or as ranges such as ``a-f``."""
        letters = [chr(code) for word in words for code in range(ord(word[0]), ord(word[-1]) + 1)]
        for letter in letters:
            if letter.isupper():
                self._engine.purge([KEYS[letter.lower()]])
            else:
                self._engine.apply([KEYS[letter]], [self._record])
        self._engine.commit()
        self._engine.flush()
        self._worker.drain()

    def compact(self):
        """Run the next compaction that is due, and draw the levels before it."""
        self._allowed_picks = 1
        self._run_compactions()

    def settle(self):
        """Run all compactions that are due, without showing them."""
        self._allowed_picks = inf
        with redirect_stdout(None):
            self._run_compactions()

    def levels(self):
        self._draw(self._engine._catalog.levels, ())

    def _run_compactions(self):
        while self._allowed_picks:
            self._engine.compact_due()
            self._worker.drain()

    def _pick_if_allowed(self, levels, *arguments):
        if not self._allowed_picks:
            return None
        if (picked := self._pick(levels, *arguments)) is None:
            self._allowed_picks = 0
            print("no compaction is due")
            return None
        self._allowed_picks -= 1
        self._draw(levels, picked.tables)
        records = sum(table.meta.entries for table in picked.tables)
        print(f"{'moves' if picked.is_trivial_move else 'merges'} {records} records into L{picked.output_level}")
        return picked

    def _draw(self, levels, inputs):
        for run in levels.runs:
            line = [" "] * (2 * len(KEYS) + 1)
            for guard in guards_in(run.level, levels.guards):
                line[2 * bisect_left([*KEYS.values()], guard)] = "│"
            for table in run.tables:
                first, last = column_of(table.first_key), column_of(table.last_key)
                line[first:last] = ("═" if table in inputs else "─") * (last - first)
            for keys, records in run.scan(b"", b"\xff" * 8):
                for key, record in zip(keys, records, strict=True):
                    line[column_of(key)] = chr(key[-1]).upper() if record is TOMBSTONE else chr(key[-1])
            print(f"L{run.level} {''.join(line)}".rstrip())


def column_of(key):
    return 2 * ascii_lowercase.index(chr(key[-1])) + 1
