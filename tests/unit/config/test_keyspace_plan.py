"""The plan that makes a cluster's keyspaces match a file."""

import codecs

import pytest

from kvbus.config.keyspace_plan import Step, plan_keyspaces
from kvbus.config.schema import KeyspaceSection, read_keyspaces
from kvbus.core.capabilities import BUILT_IN, Capabilities
from kvbus.errors import ConfigError

AP = {"mode": "ap", "n": 3, "r": 2, "w": 2, "availability": "always", "conflicts": "siblings"}
CP = AP | {"mode": "cp"}
MODES = {**BUILT_IN, "plain": Capabilities(settings=())}


def plan(wanted, current, **options):
    sections = {name: KeyspaceSection.model_validate(each) for name, each in wanted.items()}
    return plan_keyspaces(sections, current, MODES, **options)


@pytest.mark.parametrize(
    ("section", "existing"),
    [
        ({}, AP),
        ({"mode": "CP", "placement": "one", "typed": True}, CP | {"placement": "one", "typed": True, "rev_base": 7}),
        ({"value_bytes": 0, "r": 2}, AP),
        ({"w": 3}, AP | {"n": 1, "r": 1, "w": 1}),
        ({}, AP | {"n": 5, "r": "quorum", "w": "quorum"}),
        ({}, AP | {"n": 5, "r": 3, "w": 3}),
        ({"r": 2, "w": "all"}, AP | {"r": "quorum", "w": 3}),
    ],
)
def test_a_keyspace_that_matches_needs_no_step(section, existing):
    assert plan({"a": section}, {"a": existing, "unlisted": CP}) == []


def test_additions_come_first_and_switches_last():
    wanted = {"a": {"mode": "cp", "value_bytes": 99}, "b": {"w": 3}, "c": {"typed": False, "r": 1}}
    assert plan(wanted, {"a": AP | {"w": 1}, "b": AP}) == [
        Step("add", "c", {"mode": "ap", "r": 1}, {}),
        Step("set", "a", {"value_bytes": 99}, {"value_bytes": 0}),
        Step("set", "b", {"w": 3}, {"w": 2}),
        Step("switch", "a", {"mode": "cp"}, {"mode": "ap"}),
    ]


def test_a_switch_to_ap_sets_the_consistency_settings():
    (step,) = plan({"a": {"mode": "ap", "w": 1, "conflicts": "newest"}}, {"a": CP})
    assert step.settings == {"mode": "ap", "r": "quorum", "w": 1, "conflicts": "newest"}


def test_an_omitted_setting_returns_to_its_default_unless_it_is_kept():
    current = {"a": AP | {"w": 3, "value_bytes": 99}, "b": CP | {"typed": True}}
    assert plan({"a": {}}, current) == [
        Step("set", "a", {"w": "quorum", "value_bytes": 0}, {"w": 3, "value_bytes": 99})
    ]
    assert plan({"a": {}, "b": {}}, current, keeps_omitted=True) == []
    assert plan({"b": {"mode": "ap"}}, current, keeps_omitted=True)[0].settings == {"mode": "ap"}


@pytest.mark.parametrize(
    ("section", "existing", "problem"),
    [
        ({"value_bytes": 99}, CP, 'mode: the section names no mode; write mode = "cp" to keep it'),
        ({"placement": "one"}, AP, 'placement: the keyspace has placement = "keys", which is permanent'),
        ({}, AP | {"typed": True}, "typed: the keyspace has typed = true, which is permanent"),
        ({"mode": "cp", "w": 3}, AP, "w: mode cp always uses a majority"),
        ({"typed": True, "conflicts": "newest"}, None, "conflicts: a typed keyspace merges"),
        ({"mode": "cpp"}, None, "mode: no mode 'cpp' is known"),
        ({"mode": "plain", "typed": True}, None, "typed: mode plain has no typed keyspaces"),
        ({"mode": "plain", "placement": "one"}, None, "placement: mode plain supports only"),
        ({"mode": "plain", "value_bytes": 9}, AP | {"mode": "plain"}, "mode plain cannot add or change"),
    ],
)
def test_every_impossible_difference_is_refused_by_name(section, existing, problem):
    current = {} if existing is None else {"a": existing, "b": existing}
    with pytest.raises(ConfigError, match=rf"^\[keyspaces.a\] {problem}.* \[keyspaces.b\] {problem}.*Nothing was"):
        plan({"new": {}, "a": section, "b": section}, current)


@pytest.mark.parametrize(
    "encode", [str.encode, lambda text: codecs.BOM_UTF8 + text.encode(), lambda text: text.encode("utf-16")]
)
def test_only_the_keyspaces_of_a_file_are_read(tmp_path, encode):
    path = tmp_path / "kvbus.toml"
    path.write_bytes(encode('[node]\r\nname = "a"\r\n\r\n[keyspaces.bank]\r\nmode = "CP"\r\n'))
    assert read_keyspaces(path) == {"bank": KeyspaceSection(mode="cp")}


@pytest.mark.parametrize(
    ("text", "problem"),
    [("[keyspace.a]", "did you mean keyspaces?"), ("[keyspaces.a]\nvalue-bytes = 1", "did you mean value_bytes?")],
)
def test_a_misspelt_name_is_refused(tmp_path, text, problem):
    (path := tmp_path / "kvbus.toml").write_text(text)
    with pytest.raises(ConfigError, match=problem):
        read_keyspaces(path)


def test_omitted_quorums_stay_among_five_replicas():
    assert plan({"a": {}}, {"a": AP | {"n": 5, "w": "all"}}) == []


@pytest.mark.parametrize(("current", "keeps_omitted"), [({}, True), ({"a": CP}, True), ({"a": AP}, False)])
def test_omitted_quorum_is_refused_if_the_cluster_has_no_default(current, keeps_omitted):
    with pytest.raises(ConfigError, match=r'write r = "local_quorum".*Nothing was changed'):
        plan({"a": {"mode": "ap", "r": 1}}, current, keeps_omitted=keeps_omitted, needs_quorums=True)


def test_cluster_without_default_quorums_needs_none_for_other_changes():
    assert plan({"a": {}}, {"a": AP}, keeps_omitted=True, needs_quorums=True) == []
    assert len(plan({"a": {"r": 1, "w": 1}, "b": {"mode": "cp"}}, {}, needs_quorums=True)) == 2
