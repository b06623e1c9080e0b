"""``random`` and ``uuid4`` follow the seed and the name of a test. This file also runs on the newest Python."""

import os
import random
import secrets
from uuid import uuid4

from kvbus.testing.harness.application import seeded_randomness


def draw(seed, name):
    with seeded_randomness(f"{seed} {name}"):
        return (random.random(), uuid4()), (os.urandom(16), secrets.token_bytes(16))


def test_the_seed_and_the_name_decide_everything_but_the_secrets():
    (seeded, secret), (seeded_again, secret_again) = draw(1, "test_a"), draw(1, "test_a")
    assert seeded == seeded_again
    assert not set(secret) & set(secret_again)
    assert not set(seeded) & {*draw(2, "test_a")[0], *draw(1, "test_b")[0]}


def test_the_randomness_is_restored():
    state = random.getstate()
    draw(1, "test_a")
    first = uuid4()
    draw(1, "test_a")
    assert random.getstate() == state
    assert uuid4() != first
