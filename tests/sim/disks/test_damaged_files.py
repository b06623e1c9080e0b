"""A seeded sample of the damage matrix, and the cases that have found bugs."""

from random import Random

import pytest

from tests.sim.support.damage_matrix import DIRECTORIES, HISTORIES, Directory, Image, failures


@pytest.mark.parametrize("history", HISTORIES)
def test_sample_of_the_damage_matrix(history):
    rng = Random(history)
    image = Image(rng.choice([each for each in DIRECTORIES if each.history == history]))
    assert failures(image, rng.sample(image.cases(), 10)) == {}


@pytest.mark.parametrize(
    ("history", "mode", "prefix", "damage"),
    [
        ("rebuild", "cp", "manifest", "flip last"),
        ("rebuild", "ap", "manifest", "cut record"),
        ("drop", "ap", "log", "cut byte"),
        ("move", "ap", "topology.json", "delete"),
        ("writes", "ap", "node.json", "delete"),
    ],
)
def test_start_up_and_verification_detect_the_loss(history, mode, prefix, damage):
    image = Image(Directory(history, mode, 3, "killed"))
    path = next(path for path, _ in image.cases() if path.startswith(prefix))
    assert image.run(path, damage) == "refused"
