"""The descriptive names of themes and faults select the same plans as the short names."""

import json

import pytest
from typer.testing import CliRunner

from kvbus.cli.main import app
from kvbus.errors import ConfigError
from kvbus.torture.aliases import FAULT_ALIASES, PARAMETER_ALIASES, THEME_ALIASES
from kvbus.torture.nemesis import THEMES, draw_plan
from kvbus.torture.plan import FAULT_FIELDS, read_plan


def test_every_alias_stands_for_an_existing_name_and_hides_none():
    parameters = {name for fields in FAULT_FIELDS.values() for name in fields}
    for aliases, names in ((THEME_ALIASES, THEMES), (FAULT_ALIASES, FAULT_FIELDS), (PARAMETER_ALIASES, parameters)):
        assert set(aliases.values()) <= set(names)
        assert set(aliases).isdisjoint(names)


def test_plan_with_descriptive_names_is_saved_with_short_names():
    replaced = set()
    for seed in range(100):
        text = original = draw_plan(seed).to_json()
        for descriptive, short in {**FAULT_ALIASES, **PARAMETER_ALIASES}.items():
            if f'"{short}"' in text:
                text = text.replace(f'"{short}"', f'"{descriptive}"')
                replaced.add(descriptive)
        assert read_plan(text).to_json() == original
    assert replaced == {*FAULT_ALIASES, *PARAMETER_ALIASES}


def test_parameter_under_both_names_is_rejected():
    fault = {"at": 1, "kind": "hold_messages", "ways": "n1 -> n2", "directions": "n2 -> n1"}
    with pytest.raises(ConfigError, match="same parameter"):
        read_plan(json.dumps({"kvbus_plan": 1, "seed": 1, "faults": [fault]}))


def test_both_names_of_a_theme_print_the_same_json(monkeypatch):
    # The command would otherwise change the log levels and the garbage collector of the test process.
    monkeypatch.setattr("kvbus.torture.campaign.prepare", lambda: None)
    command = ["torture", "--seeds", "1", "--nodes", "2", "--seconds", "1", "--shrink", "-o", "json", "--theme"]
    descriptive, short = (json.loads(CliRunner().invoke(app, [*command, name]).stdout) for name in ("mixed", "storm"))
    assert descriptive == short
    assert short["plan"]["theme"] == "storm"
