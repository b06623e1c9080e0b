"""Mutation testing of the safety kernel: make one small change at a time, in memory, and report if no test fails."""

import argparse
import hashlib
import multiprocessing
import sys
from pathlib import Path
from random import Random

import pytest

from tests.mutation.areas import AREAS
from tests.mutation.changes import changed_lines, is_commit
from tests.mutation.importer import InstrumentedFinder
from tests.mutation.journal import Journal
from tests.mutation.operators import Mutation, Switches, instrument
from tests.mutation.trials import Trials

_JOURNALS = Path("build/mutation")
_SOURCE_ROOTS = ("kvbus", "modes", "storage")
_PYTEST_OPTIONS = ["-qq", "--assert=plain", "--timeout=0", "--hypothesis-seed=1", "-p", "no:cacheprovider"]
_AREA_OF = {target: name for name, area in AREAS.items() for target in (name, *area.files)}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="AREA", help=f"{', '.join(AREAS)}, or a file of one of them")
    parser.add_argument("--since", metavar="COMMIT", help="mutate only the lines that have changed since this commit")
    parser.add_argument("--sample", type=int, metavar="N", help="try only N random mutations of each area")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the sample (default: 1)")
    parser.add_argument("--budget", type=float, default=8, help="CPU seconds of tests for one mutation (default: 8)")
    options = parser.parse_args()
    if unknown := [target for target in options.targets if target not in _AREA_OF]:
        parser.error(f"{unknown[0]} is not in tests/mutation/areas.py; choose {', '.join(AREAS)} or one of their files")
    if options.since and not is_commit(options.since):
        parser.error(f"{options.since} is not a commit of this repository")
    if options.sample is not None and options.sample < 1:
        parser.error("--sample must be at least 1")
    for target in options.targets or AREAS:
        # Each area needs a new process, because its files must be instrumented before they are imported.
        process = multiprocessing.get_context("fork").Process(target=_mutate, args=(target, options))
        process.start()
        process.join()
        if process.exitcode:
            return 1
    return 0


def _mutate(target: str, options: argparse.Namespace) -> None:
    name, code, mutations = _AREA_OF[target], {}, []
    for file in AREAS[name].files:
        code[file], found = instrument(file, Path(file).read_text(encoding="utf-8"))
        if target in (name, file):
            mutations += _changed(found, file, options.since) if options.since else found
    if options.sample:
        mutations = Random(f"{options.seed} {target}").sample(mutations, min(options.sample, len(mutations)))
    if not mutations:
        print(f"{target}: nothing to mutate")
        return
    switches = Switches()
    sys.meta_path.insert(0, InstrumentedFinder(code, switches))
    trials = Trials(
        target, mutations, switches, Journal(_JOURNALS / f"{name}-{_source_digest()}.jsonl"), options.budget
    )
    sys.exit(pytest.main([*_PYTEST_OPTIONS, *(f"tests/{path}" for path in AREAS[name].tests)], [trials]))


def _changed(mutations: list[Mutation], file: str, commit: str) -> list[Mutation]:
    lines = changed_lines(file, commit)
    return [each for each in mutations if lines.intersection(each.lines)]


def _source_digest() -> str:
    """Return a digest of the product's source. Results for any other source are not reused."""
    paths = sorted(path for root in _SOURCE_ROOTS for path in Path(root).rglob("*.py"))
    return hashlib.sha256(b"".join(map(Path.read_bytes, paths))).hexdigest()[:12]


if __name__ == "__main__":
    sys.exit(main())
