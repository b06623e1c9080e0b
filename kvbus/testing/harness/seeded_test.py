"""The parts of the process that the seed controls during one test: the clocks, ``random`` and ``uuid4``."""

from __future__ import annotations

import os
import random
import uuid
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import patch

from kvbus.testing.harness.application_clocks import virtual_clocks
from kvbus.testing.harness.simulated import SimulatedCluster


class SeededTest:
    """Ties the process to the simulated cluster of the test ``name``, until :meth:`close` is called."""

    def __init__(self, name: str) -> None:
        self.cluster: SimulatedCluster | None = None
        self._name = name
        self._seed: int | None = None
        self._following, self._randomness = ExitStack(), ExitStack()

    def seed(self, seed: int) -> None:
        """Seed ``random`` and ``uuid4``."""
        self._seed = seed
        self._randomness.close()
        self._randomness.callback(random.setstate, random.getstate())
        random.seed(f"random {seed} {self._name}")
        # Applications bind uuid4 at import, so its source is replaced. All other modules keep the real os.urandom.
        source = SimpleNamespace(**{**vars(os), "urandom": random.Random(f"uuid {seed} {self._name}").randbytes})
        self._randomness.enter_context(patch.object(uuid, "os", source))

    def follow(self, cluster: SimulatedCluster | None) -> None:
        """Use the seed and the time of a cluster, and record its timeline. None returns the clocks to real time."""
        if cluster is self.cluster:
            return
        previous, self.cluster = self.cluster, cluster
        self._following.close()
        if cluster is None:
            return
        # A cluster that replaces a closed one repeats its run, as Hypothesis expects of an example.
        if previous.is_closed if previous is not None else cluster.seed != self._seed:
            self.seed(cluster.seed)
        self._following.enter_context(cluster.journal.recording())
        if cluster.virtual_time.clocks == "virtual":
            self._following.enter_context(virtual_clocks(cluster.virtual_time))

    def close(self) -> None:
        """Restore the clocks and the randomness."""
        self.follow(None)
        self._randomness.close()
