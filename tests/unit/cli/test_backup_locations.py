"""The backup commands name the problem with a location before they contact a cluster."""

import pytest
from typer.testing import CliRunner

from kvbus.cli.main import app


@pytest.mark.parametrize("command", ["backup", "backups", "restore"])
def test_a_file_is_rejected_as_a_location(tmp_path, command):
    (tmp_path / "kv.jsonl").write_text("{}")
    result = CliRunner().invoke(app, [command, str(tmp_path / "kv.jsonl")])
    assert result.exit_code == 1
    assert "is a file; name a directory" in result.output


@pytest.mark.parametrize("command", ["backup", "backups", "restore"])
def test_a_data_directory_is_rejected_as_a_location(tmp_path, command):
    for name in ("node.json", "STAMP"):
        (tmp_path / name).touch()
    result = CliRunner().invoke(app, [command, str(tmp_path)])
    assert result.exit_code == 1
    assert "data directory" in result.output


@pytest.mark.parametrize("command", ["backup", "backups", "restore"])
@pytest.mark.parametrize("location", ["s3:/b/kv", "S3:b", " s3:/b", "gs:/b", "s3://my bucket", "s3://b/a//kv"])
def test_a_mistyped_url_is_rejected_as_a_location(tmp_path, monkeypatch, command, location):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, [command, location], env={"AWS_ENDPOINT_URL": None, "AWS_ENDPOINT_URL_S3": None})
    assert (result.exit_code, "s3://BUCKET/PREFIX" in result.output) == (1, True)
    assert list(tmp_path.iterdir()) == []
