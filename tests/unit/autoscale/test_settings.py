"""The settings of ``kvbus autoscale``, and the environment that it passes to the user's commands."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest

from kvbus.autoscale.metrics import AutoscaleMetrics
from kvbus.autoscale.policy import Decision, Rules, Sample
from kvbus.autoscale.providers.command import CommandFailed, CommandProvider
from kvbus.autoscale.providers.local import LocalProvider, lock_cluster
from kvbus.autoscale.settings import autoscale_settings
from kvbus.autoscale.view import Member, UtilisationTracker, View
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder, planned_node
from kvbus.store.disk_reserve import disk_usage
from tests.monitoring import metrics_asked_for

LOCAL: dict[str, Any] = {"provider": "local", "max": 5}


def test_options_override_file_settings_of_the_same_name() -> None:
    file = {**LOCAL, "out-after": "90s", "in-after": "1h", "pause": 30, "target": 0.5}
    rules = autoscale_settings(file, {"out_after": "2m", "target": None}).rules
    assert rules == Rules(min=3, max=5, out_after=120, in_after=3600, pause=30, target=0.5)


def test_omitted_settings_use_the_policy_defaults() -> None:
    assert autoscale_settings(LOCAL, {}).rules == Rules(min=3, max=5)


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"max": 2}, "max (2) is less than min (3)"),
        ({"target": 60.0}, "--target: Input should be less than 1"),
        ({"out_after": "soon"}, "--out-after: should be a duration such as 90s, 2m or 1h"),
        ({"provider": "cloud"}, "--provider: Input should be 'local', 'command' or 'kubernetes'"),
        ({"max-nodes": 5}, "--max-nodes: there is no such setting; see --help"),
        ({"pauze": 5}, "--pauze: there is no such setting; did you mean --pause?"),
        ({"http": "7404"}, "--http: should be HOST:PORT, such as 127.0.0.1:7404"),
        ({"add-command": "./add.sh"}, "--add-command is for provider command, not local"),
        ({"connect": "db1:7400"}, "--connect is for provider command or kubernetes, not local"),
        (
            {"provider": "kubernetes", "dir": "kv", "connect": "db1:7400"},
            "--dir and --connect are mutually exclusive; specify only one",
        ),
    ],
)
def test_a_wrong_setting_is_named(wrong: dict[str, object], said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        autoscale_settings({**LOCAL, **wrong}, {})
    assert str(caught.value) == said


def test_enclosing_table_is_reported_before_missing_settings() -> None:
    with pytest.raises(ConfigError, match=r"^--autoscale: there is no such setting; see --help$"):
        autoscale_settings({"autoscale": LOCAL}, {})


def test_a_missing_setting_is_named() -> None:
    with pytest.raises(ConfigError, match=r"^--max: is required$"):
        autoscale_settings({"provider": "local"}, {})


def members(*names: str, gone: tuple[str, ...] = ()) -> View:
    return View(members=tuple(Member(name=n, client=f"tcp://{n}:7400", is_gone=n in gone) for n in names))


def test_add_command_receives_the_new_nodes_environment(tmp_path: Path) -> None:
    script = tmp_path / "add.py"
    script.write_text(
        "import os, sys\n"
        "variables = [os.environ[name] for name in ('KVBUS_NODE__NAME', 'KVBUS_CLUSTER__JOIN', 'KVBUS_CONNECT')]\n"
        "open(sys.argv[1], 'w').write('\\n'.join(variables))\n"
    )
    provider = CommandProvider(f"{sys.executable} '{script}' '{tmp_path / 'variables'}'", "true")
    view = members("db1", "db2")
    provider.add(provider.new_name(view), view)
    assert (tmp_path / "variables").read_text().splitlines() == [
        "db3",
        '["tcp://db1:7400", "tcp://db2:7400"]',
        "tcp://db1:7400,tcp://db2:7400",
    ]
    assert provider.starting(view) == ["db3"]


def test_failed_command_is_reported_with_its_last_output() -> None:
    provider = CommandProvider("sh -c 'echo no room left; exit 3'", "true")
    with pytest.raises(CommandFailed, match=r"^sh for db3 exited with status 3: no room left$"):
        provider.add("db3", members("db1", "db2"))


def test_script_without_a_shebang_gets_a_hint(tmp_path: Path) -> None:
    script = tmp_path / "add.sh"
    script.write_text("echo started\n")
    script.chmod(0o755)
    with pytest.raises(CommandFailed, match="cannot be run: Exec format error; a script has to begin with"):
        CommandProvider(str(script), "true").add("db3", members("db1", "db2"))


def test_command_returns_although_its_child_keeps_the_output_open(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    CommandProvider(f"sh -c 'cat {pipe} &'", "true").add("db3", members("db1", "db2"))
    # This write needs the child as its reader, and lets the child exit.
    assert pipe.write_text("end") == 3


def test_name_of_a_former_member_is_not_reused_after_folder_deletion(tmp_path: Path) -> None:
    place = ClusterFolder(tmp_path)
    place.write([planned_node(tmp_path, number, 7400) for number in range(3)])
    assert LocalProvider(place).new_name(members("n1", "n2", "n3", "n4", gone=("n4",))) == "n5"


def test_a_folder_has_one_controller_at_a_time(tmp_path: Path) -> None:
    place = ClusterFolder(tmp_path)
    held = lock_cluster(place)
    with pytest.raises(ConfigError, match="another kvbus autoscale is running for"):
        lock_cluster(place)
    os.close(held)
    os.close(lock_cluster(place))


def test_each_controller_removes_the_last_former_member_once() -> None:
    provider = CommandProvider("true", "true")
    view = members("a", "n1", "n2", "n9", "n10", "n11", gone=("n9", "n10"))
    assert (provider.new_name(view), provider.left(view)) == ("n12", ["n10"])
    provider.remove("n10", view)
    assert provider.left(view) == []
    assert CommandProvider("true", "true").left(view) == ["n10"]


def test_new_name_gets_a_number_if_members_have_none() -> None:
    assert CommandProvider("true", "true").new_name(members("paris", "rome")) == "rome-1"


@pytest.mark.parametrize("command", ["", "it's", "./no-such-program db"])
def test_invalid_command_is_rejected(command: str) -> None:
    with pytest.raises(ConfigError):
        CommandProvider(command, "true")


def test_disk_share_is_own_data_over_own_data_plus_free_space() -> None:
    stats = {"engine_table_bytes": 50 << 20, "engine_log_bytes": 10 << 20, "disk_free_mib": 40}
    assert disk_usage(stats) == 0.6
    assert disk_usage(stats | {"engine_disk_reserve_bytes": 20 << 20}) == 0.75
    assert disk_usage(stats | {"engine_disk_reserve_bytes": 50 << 20}) == 1.0
    assert disk_usage({"engine_log_bytes": 0, "disk_free_mib": 0}) == 0.0


def test_busy_share_is_measured_between_two_samples() -> None:
    shares = UtilisationTracker()
    assert shares.update("n1", 10.0, {"loop_busy_ms_total": 5_000}) is None
    assert shares.update("n1", 20.0, {"loop_busy_ms_total": 11_000}) == 0.6
    assert shares.update("n1", 30.0, {"loop_busy_ms_total": 1}) is None, "it was started again"
    assert shares.update("n2", 30.0, {}) is None, "an earlier version does not say"


def test_metrics_report_decisions_and_their_causes() -> None:
    metrics = AutoscaleMetrics(Rules(min=3, max=5))
    metrics.record("shop", Decision(1, "above target", "…"), Sample(at=0, nodes=3, load=0.7))
    metrics.record("shop", Decision(0, "failed", "…"), None)

    def value(name: str, **labels: str) -> float | None:
        return metrics.registry.get_sample_value(f"kvbus_autoscale_{name}", {"cluster": "shop", **labels})

    assert (value("nodes"), value("load"), value("target")) == (3, 0.7, 0.6)
    assert value("decisions_total", step="out", cause="above target") == 1
    assert value("decisions_total", step="none", cause="failed") == 1
    exported = {sample.name for family in metrics.registry.collect() for sample in family.samples}
    assert set() < metrics_asked_for(of_autoscale=True) <= exported
