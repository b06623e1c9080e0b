"""The pruning rule holds in its model, and the model refutes each simpler rule."""

import pytest

from kvbus_modes.ap.versions import typed
from kvbus_modes.ap.versions.context import Context, is_below
from kvbus_modes.ap.versions.record import encode_record
from tests.unit.ap.pruning_model import DELIVERY, NODES, OWNERS, Model, campaign


@pytest.mark.parametrize("is_counter", [False, True], ids=["plain", "counter"])
@pytest.mark.parametrize("seeds", [30, pytest.param(1500, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_pruning_loses_nothing_revives_nothing_and_keeps_the_count(seeds, is_counter):
    failure, counts = campaign(Model, range(seeds), is_counter=is_counter)
    assert not failure
    assert counts["prunings"] > seeds


class DropsEntries(Model):
    """The entries of retired actors are dropped, with no watermark."""

    def pruned(self, node, retired):
        def without_retired(context):
            return Context({a: found for a, found in context.events.items() if not is_below(a, retired.watermarks)})

        return encode_record([each._replace(context=without_retired(each.context)) for each in retired.siblings])


class WritesNewVersion(Model):
    """The pruned value gets a new dot."""

    def pruned(self, node, retired):
        first, *others = retired.siblings
        context = first.context.with_dot(first.dot).with_watermarks(retired.watermarks)
        return encode_record([first._replace(dot=((node, self.leases[node].mint()), 1), context=context), *others])


class AsksNobody(Model):
    def steps(self):
        return []


class AsksOnlyOwners(Model):
    def steps(self):
        return [*OWNERS, DELIVERY, *OWNERS]


class AsksOnce(Model):
    def steps(self):
        return list(NODES)


class FoldIgnoresWatermarks(Model):
    """The fold treats a merged share like any other."""

    patch = (typed, "_align_shares", lambda states: {})


NAIVE = [
    (DropsEntries, False, "a replaced write is back"),
    (WritesNewVersion, False, "a replaced write is back"),
    (AsksNobody, False, "a write is lost"),
    (AsksOnlyOwners, False, "a write is lost"),
    (AsksOnce, False, "a write is lost"),
    (FoldIgnoresWatermarks, True, "the count is wrong"),
]


@pytest.mark.parametrize(("model", "is_counter", "reason"), NAIVE, ids=[each[0].__name__ for each in NAIVE])
def test_model_refutes_a_simpler_rule(monkeypatch, model, is_counter, reason):
    if hasattr(model, "patch"):
        monkeypatch.setattr(*model.patch)
    failure, _ = campaign(model, range(300), is_counter=is_counter)
    assert failure.endswith(reason)
