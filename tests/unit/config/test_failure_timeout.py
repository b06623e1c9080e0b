"""``failure_timeout_ms`` reaches the sockets of a node and the clients of a command."""

import pytest

from kvbus.cli.cluster_options import ClusterOptions
from kvbus.config.loader import load_config
from kvbus.errors import ConfigError
from kvbus.runtime.transport.sockets import SocketSettings


def load(tmp_path, value):
    (path := tmp_path / "n1.toml").write_text('[node]\nname = "n1"\ndata_dir = "data"\n')
    return load_config(path, {"KVBUS_NODE__FAILURE_TIMEOUT_MS": value})


def test_members_with_different_timeouts_agree_on_their_settings(tmp_path):
    default, raised = load(tmp_path, "1000"), load(tmp_path, "5000")
    assert raised.failure_timeout_ms == raised.effective()["node"]["failure_timeout_ms"] == 5000
    assert raised.settings_fingerprint() == default.settings_fingerprint()


@pytest.mark.parametrize("value", ["999", "20001", "5s"])
def test_invalid_timeout_is_refused(tmp_path, value):
    with pytest.raises(ConfigError, match=r"(?i)failure_timeout_ms"):
        load(tmp_path, value)


def test_timeouts_of_sockets_are_multiples_but_their_heartbeats_stay():
    assert SocketSettings().for_failure_timeout(1000) == SocketSettings()
    assert SocketSettings().for_failure_timeout(5000) == SocketSettings(
        heartbeat_timeout_ms=7500, heartbeat_ttl_ms=7500, connect_timeout_ms=10_000, handshake_ms=25_000
    )


@pytest.mark.parametrize(
    ("connect", "timeout_ms"),
    [("db1:7400", 1000), ("kvbus://db1", 1000), ("kvbus://db1?failure_timeout_ms=5000", 5000)],
)
def test_command_takes_the_timeout_from_its_url(connect, timeout_ms):
    assert ClusterOptions(connect=connect).failure_timeout_ms() == timeout_ms
