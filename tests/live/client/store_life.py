"""Seeded lives of a ``LocalStore``, with a SQLite file that gets the same treatment as the oracle.

Real processes open, use and close stores, and are killed. Meanwhile the directories are copied, moved, deleted and
restored, and nodes are killed. ``python -m tests.live.client.store_life FIRST LAST`` runs a range of seeds.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from tests.live.polling import wait_for
from tests.live.processes import command_line, is_alive, running_processes

STEPS = 8
PLACES = ("a", "b")
USER = """
import os, pickle, shutil, sqlite3, sys
from kvbus import LocalStore
path, twin = sys.argv[1:]

def open_both():
    os.makedirs(twin, exist_ok=True)
    database = sqlite3.connect(f"{twin}/file", isolation_level=None)
    database.execute("CREATE TABLE IF NOT EXISTS runs (id INTEGER PRIMARY KEY)")
    store = LocalStore(path, keyspaces={"carts": {"mode": "ap"}})
    return database, store, store.client(deadline_ms=50_000, retry_writes=True)

database, store, client = open_both()
while command := sys.stdin.readline():
    if command == "recreate\\n":
        client.close(), shutil.rmtree(twin)
        shutil.rmtree(path, ignore_errors=True)
        if os.path.exists(path):
            shutil.rmtree(path)
        database, store, client = open_both()
    elif command == "pickle\\n":
        pickle.loads(pickle.dumps(store)).close()
    count = client.incr("runs")
    version = client.put(f"cart/{count}", "beer", keyspace="carts").ctx.hex()
    carts = len(list(client.scan("cart/", keyspace="carts")))
    print(database.execute("INSERT INTO runs DEFAULT VALUES").lastrowid, count, carts, version, flush=True)
client.close(), store.close()
"""


class Life:
    """The stores in ``root / "kvbus"``, their twins in ``root / "sqlite"``, and the processes that have them open."""

    def __init__(self, root: Path, seed: int) -> None:
        self.root, self.random = root, Random(seed)
        self.history: list[str] = []
        self.users: dict[str, list[subprocess.Popen]] = {place: [] for place in PLACES}
        # SQLite refuses to write to a file that was deleted, so the users of such a store only end.
        self.stranded: list[subprocess.Popen] = []
        self.versions: set[str] = set()

    def run(self) -> None:
        try:
            self.open("a")
            for _ in range(STEPS):
                place, other = self.random.sample(PLACES, 2)
                if not self.store(place).exists():
                    place, other = other, place
                actions = [self.open, self.copy, self.move, self.delete]
                while_open = [self.close, self.kill_user, self.kill_node, self.recreate, self.pickle]
                actions += while_open if self.users[place] else [self.open]
                actions += [self.restore] * 2 * self.store("saved").exists() + [self.save]
                action = self.random.choice(actions) if self.store(place).exists() else self.open
                self.history.append(f"{action.__name__} {place}")
                action(*[place, other] if action in (self.copy, self.move) else [place])
            self.history.append("end")
            for place in PLACES:
                if self.store(place).exists() and not self.users[place]:
                    self.open(place)
                while self.users[place]:
                    self.close(place)
            for user in self.stranded:
                self.end(user)
            wait_for(lambda: not self.processes(), self.processes, pause_seconds=0.05)
        except BaseException as error:
            error.add_note(f"after: open a, {', '.join(self.history)}")
            raise
        finally:
            for pid in self.processes():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def store(self, place: str) -> Path:
        return self.root / "kvbus" / place

    def twins(self, place: str) -> tuple[Path, Path]:
        return self.store(place), self.root / "sqlite" / place

    def processes(self) -> list[int]:
        return [each.pid for each in running_processes() if os.fsencode(self.root) in command_line(each.pid)]

    def node_pid(self, place: str) -> int | None:
        return json.loads((self.store(place) / "cluster.json").read_bytes())["nodes"][0]["pid"]

    def open(self, place: str) -> None:
        store, twin = self.twins(place)
        command, pipe = [sys.executable, "-c", USER, store, twin], subprocess.PIPE
        self.users[place].append(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True))
        self.use(place)
        assert "no version number is given twice" not in (store / "n1/log").read_text(), "the start has waited"

    def use(self, place: str, command: str = "") -> None:
        for user in self.users[place]:
            print(command, file=user.stdin, flush=True)
            expected, count, carts, version = user.stdout.readline().split() or fail(user)
            assert count == carts == expected
            assert version not in self.versions
            self.versions.add(version)

    def close(self, place: str) -> None:
        self.use(place)
        self.end(self.users[place].pop(0))

    def end(self, user: subprocess.Popen) -> None:
        assert (user.communicate(), user.returncode) == (("", ""), 0)

    def recreate(self, place: str) -> None:
        """Let one user delete its open store and open the path again at once, as a notebook does."""
        self.stranded += self.users[place][1:]
        del self.users[place][1:]
        self.use(place, "recreate")

    def pickle(self, place: str) -> None:
        self.use(place, "pickle")

    def kill_user(self, place: str) -> None:
        with self.users[place].pop(0) as user:
            user.kill()

    def kill_node(self, place: str) -> None:
        os.kill(pid := self.node_pid(place), signal.SIGKILL)
        wait_for(lambda: not is_alive(pid))
        self.use(place)

    def delete(self, place: str) -> None:
        # Like SQLite's, the files of a store must not be deleted or copied while they are being written.
        self.wait_until_idle(place)
        for folder in self.twins(place):
            # A running node can create a file in a directory that rmtree has just emptied.
            shutil.rmtree(folder, ignore_errors=True)
            if folder.exists():
                shutil.rmtree(folder)
        self.stranded += self.users.get(place, [])
        self.users[place] = []

    def copy(self, place: str, other: str) -> None:
        self.wait_until_idle(place)
        self.delete(other)
        for source, target in zip(self.twins(place), self.twins(other), strict=True):
            shutil.copytree(source, target)

    def move(self, place: str, other: str) -> None:
        self.delete(other)
        for source, target in zip(self.twins(place), self.twins(other), strict=True):
            source.rename(target)
        self.open(other)
        # These users still hold the store open, so its new node would outlive those at the new place.
        while self.users[place]:
            self.end(self.users[place].pop())

    def save(self, place: str) -> None:
        self.copy(place, "saved")

    def restore(self, place: str) -> None:
        self.copy("saved", place)
        self.open(place)

    def wait_until_idle(self, place: str) -> None:
        """Wait for the node of a store whose last user was killed."""
        if self.store(place).exists() and not self.users.get(place):
            path = os.fsencode(self.store(place))
            stranded = {user.pid for user in self.stranded}
            wait_for(
                lambda: not any(path in command_line(pid) for pid in self.processes() if pid not in stranded),
                pause_seconds=0.05,
            )


def fail(user: subprocess.Popen) -> None:
    raise AssertionError(user.communicate()[1].strip().rpartition("\n")[2])


def main(first: int, last: int) -> int:
    failures = 0
    for seed in range(first, last + 1):
        with TemporaryDirectory(prefix="kvbus-life-") as folder:
            try:
                Life(Path(folder).resolve(), seed).run()
            except AssertionError, OSError:
                failures += 1
                print(f"seed {seed} failed: {traceback.format_exc()}", flush=True)
            else:
                print(f"seed {seed} passed", flush=True)
    return min(failures, 1)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
