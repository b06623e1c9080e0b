"""A tick is a plain record whose copies and events follow from its fields."""

from dataclasses import fields

import pytest

from kvbus.core.tick import Tick, TickSource

FIELDS = [each.name for each in fields(Tick) if each.name != "is_routine"]


@pytest.mark.parametrize("name", FIELDS[FIELDS.index("links") :])
def test_every_event_is_noticed(name):
    tick = Tick(1.0, 1000)
    assert (bool(tick), tick.has_events(), tick.events) == (False, False, {})
    setattr(tick, name, [1])
    assert (bool(tick), tick.has_events(), tick.events) == (True, True, {name: [1]})
    assert tick.has_control_events() == (name != "scans")


def test_ticks_share_no_list():
    tick = Tick(1.0, 1000)
    tick.jobs.append("gossip")
    assert tick.events == {"jobs": ["gossip"]}
    assert Tick(1.0, 1000).jobs == []


def test_copy_has_every_field():
    tick = Tick(1.0, 1000)
    for name in FIELDS:
        setattr(tick, name, name)
    copy = tick.replace(wall_ms=7)
    assert [getattr(copy, name) for name in FIELDS] == [7 if name == "wall_ms" else name for name in FIELDS]
    assert tick.wall_ms == "wall_ms"


def test_reused_tick_has_no_earlier_input():
    source = TickSource(may_reuse=True)
    tick = source.next(1.0, 1000)
    tick.frames, tick.requests, tick.direct_gets, tick.persisted = [1], [2], [3], 4
    assert source.next(2.0, 2000) is tick
    assert [getattr(tick, name) for name in FIELDS] == [getattr(Tick(2.0, 2000), name) for name in FIELDS]


def test_copy_with_an_event_is_not_routine():
    tick = TickSource(may_reuse=True).next(1.0, 1000)
    assert tick.replace(wall_ms=7).is_routine
    assert not tick.replace(is_stopping=True).is_routine


def test_misspelt_field_is_an_error():
    with pytest.raises(AttributeError, match="is_stoping"):
        Tick(1.0, 1000).is_stoping = True
    with pytest.raises(AttributeError, match="is_stoping"):
        Tick(1.0, 1000).replace(is_stoping=True)
