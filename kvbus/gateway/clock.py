"""The sources of time and randomness on which the gateway bases its deadlines and pauses."""

import random
import time
from collections.abc import Callable
from typing import NamedTuple


class Clock(NamedTuple):
    """The monotonic time, the Unix time and a number between 0 and 1. A simulation replaces all three."""

    monotonic: Callable[[], float]
    time: Callable[[], float]
    random: Callable[[], float]


SYSTEM_CLOCK = Clock(time.monotonic, time.time, random.random)
