"""An alias of a theme or a fault selects the same plan as the name that it stands for."""

import json

import pytest
from typer.testing import CliRunner

from kvbus.cli.main import app
from kvbus.errors import ConfigError
from kvbus.torture.nemesis import THEMES, draw_plan
from kvbus.torture.plan import ALIASES, FAULT_FIELDS, read_plan


def test_every_alias_stands_for_an_existing_name_and_hides_none():
    names = {*THEMES, *FAULT_FIELDS, *(name for fields in FAULT_FIELDS.values() for name in fields)}
    assert set(ALIASES.values()) <= names
    assert names.isdisjoint(ALIASES)


def test_plan_with_aliases_is_read_with_the_names_that_they_stand_for():
    replaced = set()
    for seed in range(100):
        plan = draw_plan(seed, mode="cp")
        text = plan.to_json()
        for alias, name in ALIASES.items():
            if f'"{name}"' in text:
                text = text.replace(f'"{name}"', f'"{alias}"')
                replaced.add(alias)
        assert read_plan(text) == plan
    assert replaced == set(ALIASES)


def test_parameter_under_both_names_is_rejected():
    fault = {"at": 1, "kind": "hold_messages", "ways": "n1 -> n2", "directions": "n2 -> n1"}
    with pytest.raises(ConfigError, match="same parameter"):
        read_plan(json.dumps({"kvbus_plan": 1, "seed": 1, "faults": [fault]}))


def test_both_names_of_a_theme_print_the_same_json(monkeypatch):
    # The command would otherwise change the log levels and the garbage collector of the test process.
    monkeypatch.setattr("kvbus.cli.faults.torture.prepare", lambda: None)
    command = ["torture", "--seeds", "1", "--nodes", "2", "--seconds", "1", "--shrink", "-o", "json", "--theme"]
    by_name, by_alias = (json.loads(CliRunner().invoke(app, [*command, name]).stdout) for name in ("mixed", "storm"))
    assert by_alias == by_name
    assert by_alias["plan"]["theme"] == "mixed"
