"""Campaigns. A campaign runs one simulation per seed, in parallel, and reports each seed's check results."""

import gc
import json
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass
from hashlib import blake2b
from importlib.util import find_spec
from itertools import islice
from multiprocessing import active_children, get_context
from pathlib import Path
from typing import cast

from kvbus.errors import ConfigError
from kvbus.system.child_process import exit_with_parent
from kvbus.system.paths import exists
from kvbus.torture.liveness.draw import draw_liveness_plan
from kvbus.torture.nemesis import draw_plan
from kvbus.torture.overload_scenario import draw_overload_plan
from kvbus.torture.plan import LIVENESS, OVERLOAD, SWARM_THEMES, Plan
from kvbus.torture.run import Result, run_plan
from kvbus.torture.swarm.draw import draw_swarm_plan

_YOUNG_OBJECTS = 50_000
_MAX_SEEDS = 1_000_000
_PACKAGES = ("kvbus", "kvbus_modes", "kvbus_storage")
_SEEDS_PER_WORKER = 2
"""The number of seeds in flight per worker process, including the seed that it is running."""

Row = Mapping[str, object]
"""One seed's result as plain data: seed, theme, operations, virtual_seconds, trace_hash, failed and verdicts."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Campaign:
    """The parameters of a campaign.

    ``theme`` names the group of faults to inject, such as ``crashes``. If it is None, each seed selects its own theme.
    """

    mode: str
    seeds: Sequence[int]
    nodes: int = 5
    seconds: float = 20.0
    theme: str | None = None

    @property
    def is_swarm(self) -> bool:
        """True if each seed generates its own modes and cluster size. ``mode`` and ``nodes`` are then ignored."""
        return self.theme in SWARM_THEMES

    def plan(self, seed: int) -> Plan:
        """Return one seed's plan, which describes the cluster, the workload and the fault schedule."""
        if self.theme == LIVENESS:
            return draw_liveness_plan(seed, self.seconds)
        if self.is_swarm:
            return draw_swarm_plan(seed, self.seconds)
        if self.theme == OVERLOAD:
            return draw_overload_plan(seed, mode=self.mode, nodes=self.nodes, seconds=self.seconds)
        return draw_plan(seed, mode=self.mode, nodes=self.nodes, seconds=self.seconds, theme=self.theme)

    def settings(self) -> dict[str, object]:
        """Return the settings that must be the same in a ``--resume`` file for this campaign to continue from it."""
        mode, nodes = (None, None) if self.is_swarm else (self.mode, self.nodes)
        return {"mode": mode, "nodes": nodes, "seconds": self.seconds, "theme": self.theme}


def run_campaign(
    campaign: Campaign, *, jobs: int, done: Mapping[int, Row], should_continue: Callable[[], bool]
) -> Iterator[Row]:
    """Run the seeds that are not in ``done``, and yield one result row per seed, in completion order.

    No further seed is started once ``should_continue`` returns False.
    """
    waiting = iter([seed for seed in campaign.seeds if seed not in done])
    if jobs == 1:
        prepare()
        for seed in waiting:
            if not should_continue():
                return
            yield _run(campaign.plan(seed))
        return
    with ProcessPoolExecutor(jobs, mp_context=get_context("spawn"), initializer=_prepare_worker) as pool:
        in_flight: set[Future[Row]] = set()
        try:
            while True:
                free_slots = jobs * _SEEDS_PER_WORKER - len(in_flight)
                for seed in islice(waiting, free_slots if should_continue() else 0):
                    in_flight.add(pool.submit(_run, campaign.plan(seed)))
                if not in_flight:
                    return
                finished, in_flight = wait(in_flight, return_when=FIRST_COMPLETED)
                for future in finished:
                    yield future.result()
        except BrokenProcessPool as error:
            raise ConfigError(
                "a worker was killed, perhaps because memory ran out; lower --jobs, and use --resume to keep progress"
            ) from error
        finally:
            # If the caller stops early, the remaining results would be discarded, so do not wait for them.
            for worker in active_children():
                worker.terminate()
            pool.shutdown(wait=True, cancel_futures=True)


def prepare() -> None:
    """Tune the garbage collector for simulations, and silence the log messages about simulated failures."""
    for name in ("kvbus_storage", "kvbus.identity", "kvbus.client"):
        logging.getLogger(name).setLevel(logging.CRITICAL + 1)
    gc.set_threshold(_YOUNG_OBJECTS)


def _prepare_worker() -> None:
    """Leave the handling of Ctrl-C to the parent process, and exit when the parent exits."""
    exit_with_parent()
    prepare()


def row_of(result: Result) -> Row:
    """Return a run's outcome as plain data."""
    return {
        "seed": result.plan.seed,
        "theme": result.plan.theme,
        "operations": result.operations,
        "virtual_seconds": round(result.virtual_seconds, 6),
        "trace_hash": result.trace_hash,
        "failed": [verdict.checker for verdict in result.failed()],
        "verdicts": {
            verdict.checker: {
                "ok": verdict.ok, "judged": verdict.judged, "reason": verdict.reason, "details": list(verdict.details)
            }
            for verdict in result.verdicts
        },
    }  # fmt: skip


class Journal:
    """The ``--resume`` file. It has one line per finished seed, so that an interrupted campaign can continue.

    Raises:
        ConfigError: The file belongs to another campaign or is not a journal.
    """

    def __init__(self, path: Path, campaign: Campaign) -> None:
        self._path = path
        self._header = {"kvbus_campaign": 1, **campaign.settings(), "code": code_digest()}
        self.done: dict[int, Row] = {}
        text = path.read_bytes().decode(errors="replace") if exists(path) else ""
        if not text:
            self._write(self._header)
            return
        for number, line in enumerate(text.splitlines(), 1):
            self._load_line(number, line)
        if not text.endswith("\n"):
            with path.open("a", encoding="utf-8") as file:
                file.write("\n")

    def add(self, row: Row) -> None:
        self._write(row)

    def _load_line(self, number: int, line: str) -> None:
        try:
            document: object = json.loads(line)
        except ValueError, RecursionError:
            document = None
        if number == 1:
            if document != self._header:
                raise ConfigError(
                    f"{self._path} belongs to another campaign or another version of the code ({line.strip()[:160]}); "
                    "name another file with --resume"
                )
            return
        # The last line may be incomplete if the campaign was killed. That seed runs again.
        row = cast("dict[str, object]", document) if isinstance(document, dict) else {}
        if type(row.get("seed")) is int and type(row.get("verdicts")) is dict and type(row.get("failed")) is list:
            self.done[cast("int", row["seed"])] = row

    def _write(self, row: Row) -> None:
        with self._path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(row) + "\n")


def code_digest() -> str:
    """Return a digest of the kvbus source code, because results are valid only for the code that produced them."""
    digest = blake2b(digest_size=8)
    for package in _PACKAGES:
        spec = find_spec(package)
        for folder in (spec.submodule_search_locations or ()) if spec else ():
            for file in sorted(Path(folder).rglob("*.py")):
                digest.update(file.read_bytes())
    return digest.hexdigest()


def parse_seeds(text: str) -> list[int]:
    """Parse a list of seeds, such as ``"1-300"`` or ``"1-10,17"``.

    Raises:
        ConfigError: The text is not a valid list of seeds.
    """
    seeds: dict[int, None] = {}
    for part in text.split(","):
        first, dash, last = part.strip().partition("-")
        if not first.isdecimal() or (dash and not last.isdecimal()):
            raise ConfigError(f"{text!r} is not a list of seeds; write 1-300, or 4,17,23")
        numbers = range(int(first), int(last or first) + 1)
        if not 0 < len(numbers) <= _MAX_SEEDS:
            raise ConfigError(f"{part.strip()!r}: write the smaller seed first, and at most {_MAX_SEEDS} of them")
        seeds.update(dict.fromkeys(numbers))
    return list(seeds)


def _run(plan: Plan) -> Row:
    return row_of(run_plan(plan))
