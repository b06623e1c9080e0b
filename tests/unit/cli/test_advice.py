"""The advice in an error must be possible for the command, and for the way in which the node was started."""

import socket
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from kvbus.cli import connection
from kvbus.cli.main import app
from kvbus.client.machine.timeouts import no_answer, queue_timeout
from kvbus.local.folder import ClusterFolder, planned_node


@pytest.mark.parametrize("output", ["table", "json"])
@pytest.mark.parametrize("is_queued", [False, True])
def test_a_timeout_suggests_a_deadline_only_to_commands_that_have_one(monkeypatch, tmp_path, is_queued, output):
    def time_out(address):
        operation = SimpleNamespace(params=SimpleNamespace(deadline_ms=5000))
        raise queue_timeout() if is_queued else no_answer(operation, address)

    def error_of(*arguments):
        return CliRunner().invoke(app, [*arguments, "--connect", "tcp://127.0.0.1:1", "-o", output]).output

    monkeypatch.setattr(connection, "listens", time_out)
    assert "set a longer --deadline-ms" in error_of("get", "k")
    message = error_of("backup", str(tmp_path / "backups"))
    assert "issue fewer at a time" in message if is_queued else "retry, or check that" in message
    assert "longer" not in message


def test_pause_does_not_advise_starting_a_node_that_was_started_by_hand(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ClusterFolder(tmp_path).write([planned_node(tmp_path, 0, listener.getsockname()[1])])
        message = CliRunner().invoke(app, ["pause", "n1", "--dir", str(tmp_path)]).output
    assert "such as kvbus node" in message
    assert "kvbus cluster start" not in message
