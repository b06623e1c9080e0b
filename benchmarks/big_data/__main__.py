"""``python -m benchmarks.big_data``: measure one engine, or a cluster of three, with far more data than memory."""

import sys
import tempfile
from argparse import ArgumentParser
from pathlib import Path

from benchmarks.big_data import cluster, engine


def main() -> int:
    """Run the benchmark, and return the exit status 1 if a bound is violated."""
    parser = ArgumentParser(prog="python -m benchmarks.big_data", description=__doc__)
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--gets", type=int, default=200_000, help="the number of gets from a single engine")
    parser.add_argument("--budget-mib", type=int, default=256)
    parser.add_argument(
        "--folder", help="the parent directory for the data (default: the system's temporary directory)"
    )
    parser.add_argument("--cluster", choices=("ap", "cp", "both"), help="measure a cluster with keys in these modes")
    parser.add_argument("--value-bytes", type=int, default=100, help="the size of a value in the cluster")
    parser.add_argument("--down-seconds", type=int, default=300, help="how long one node of the cluster is down")
    parser.add_argument(
        "--transfers",
        action="store_true",
        help="write the keys in order, which is much faster; in a cluster, measure only a rebuild and a join",
    )
    chosen = parser.parse_args()
    tempfile.tempdir = chosen.folder
    if chosen.cluster:
        modes = ("ap", "cp") if chosen.cluster == "both" else (chosen.cluster,)
        bounds = cluster.run(
            modes,
            chosen.keys,
            chosen.value_bytes,
            chosen.budget_mib,
            chosen.down_seconds,
            only_transfers=chosen.transfers,
        )
    else:
        with tempfile.TemporaryDirectory() as folder:
            bounds = engine.run(
                Path(folder) / "data", chosen.keys, chosen.gets, chosen.budget_mib << 20, as_transfer=chosen.transfers
            )
    print(f"violated: {', '.join(bounds.violations)}" if bounds.violations else "all bounds hold")
    return 1 if bounds.violations else 0


if __name__ == "__main__":
    sys.exit(main())
