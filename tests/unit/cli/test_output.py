"""Command-line output that needs no cluster: table cells, diagrams and exit codes."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import typer

from kvbus.cli.cluster_options import ClusterOptions
from kvbus.cli.connection import NodeView, addresses
from kvbus.cli.data.explain import explain_lines
from kvbus.cli.data.keys import clock_text
from kvbus.cli.output import Output, exit_code, report_errors, table
from kvbus.cli.status.ring import replicas_of, ring_lines
from kvbus.errors import ConfigError, Conflict, Internal, KvbusError, NoQuorum, RequestTimeout, error_from_map
from kvbus.system.byte_text import bytes_for_json, readable
from kvbus.system.shell_quoting import own_command, shell_word


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), 1),
        (Conflict("x"), 1),
        (NoQuorum("x"), 4),
        (RequestTimeout("x"), 5),
        (Internal("x"), 5),
        (Internal("x", definite=True), 1),
        (error_from_map({"code": "brand_new", "definite": True}), 1),
        (error_from_map({"code": "brand_new", "definite": False}), 5),
    ],
)
def test_each_failure_has_its_exit_code(error: KvbusError, code: int) -> None:
    assert exit_code(error) == code


def test_a_failure_is_one_line_on_standard_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(typer.Exit) as left, report_errors(Output.TABLE):
        raise RequestTimeout("no answer\nin time")
    assert left.value.exit_code == 5
    assert capsys.readouterr() == ("", "kvbus: no answer in time (timeout; the outcome is unknown)\n")


def test_a_failure_is_one_object_on_standard_output(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(typer.Exit), report_errors(Output.JSON):
        raise error_from_map({"code": "no_quorum", "message": "m", "definite": True, "required": 3, "alive": 2})
    out, err = capsys.readouterr()
    assert err == ""
    assert json.loads(out) == {
        "error": {"code": "no_quorum", "message": "m", "definite": True, "required": 3, "alive": 2}
    }


def test_os_errors_have_no_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(typer.Exit) as left, report_errors(Output.TABLE):
        raise PermissionError(13, "Permission denied", "/var/lib/kvbus")
    assert left.value.exit_code == 1
    assert capsys.readouterr().err == "kvbus: /var/lib/kvbus: Permission denied; fix that first\n"


def test_non_utf8_bytes_are_base64_in_json() -> None:
    assert bytes_for_json("é".encode()) == "é"
    assert bytes_for_json(b"a\xff") == {"b64": "Yf8="}


def test_a_table_shows_no_control_characters() -> None:
    assert readable(b"a\tb\x1b[31m\n") == "a\\tb\\x1b[31m\\n"
    assert readable(b"a\xff") == "0x61ff"


def _drawn(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], columns: int) -> list[str]:
    monkeypatch.setenv("COLUMNS", str(columns))
    table(["key", "value", "n"], [["k", "v" * 100, "12"], ["longer", "[bold]x", "3"]], cut=["key", "value"])
    return capsys.readouterr().out.rstrip("\n").split("\n")


def test_only_wide_columns_are_truncated_and_the_table_fits(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = _drawn(monkeypatch, capsys, 40)
    assert all(len(line) <= 40 for line in lines)
    assert re.fullmatch(r"k +v+… +12", lines[2])
    assert re.fullmatch(r"longer +\[bold\]x +3", lines[3])


def test_truncated_value_prints_a_hint_to_use_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", "40")
    table(["value"], [["v" * 41]], cut=["value"])
    assert capsys.readouterr().err == "cells that end in … are truncated; use -o json to see them in full\n"
    table(["value"], [["v" * 40]], cut=["value"])
    assert not capsys.readouterr().err


def test_nothing_is_truncated_if_the_table_fits(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "v" * 100 in _drawn(monkeypatch, capsys, 160)[2]


def test_vector_clock_uses_the_dynamo_papers_notation() -> None:
    assert clock_text([("n1", 2), ("n2", 1)]) == "D([n1, 2], [n2, 1])"
    assert clock_text([]) == "D()"


def test_ring_is_listed_column_by_column_in_as_many_columns_as_fit() -> None:
    owners = [["n1", "n2"], ["n2", "n10"], ["n1", "n2"]]
    assert ring_lines(owners, 30) == ["0: n1  n2    2: n1  n2", "1: n2  n10"]
    assert ring_lines(owners, 9) == ["0: n1  n2", "1: n2  n10", "2: n1  n2"]


def test_replicas_are_counted_by_data_centre_where_all_partitions_agree() -> None:
    nodes = [
        NodeView(name, f"tcp://{name}:1", dc, "r1", 1.0, "up", (), "up")
        for name, dc in (("a", "x"), ("b", "x"), ("c", "y"))
    ]
    assert replicas_of(nodes, [(0, 1, 2), (1, 0, 2)]) == {"x": 2, "y": 1}
    assert replicas_of(nodes, [(0, 1), (1, 2)]) == 2


def test_explain_follows_the_textbooks_headings() -> None:
    lines = explain_lines(
        {
            "hash": "a0",
            "partition": 3,
            "partitions": 4,
            "ring_position": 0.75,
            "coordinator": "n1",
            "required": 2,
            "demanded": False,
            "replicas": [
                {"node": "n1", "state": "answered", "memtable": "hit", "siblings": 2},
                {
                    "node": "n2",
                    "state": "answered",
                    "memtable": "miss",
                    "siblings": 1,
                    "blooms": [["table-00000003", "no"], ["table-00000001", "maybe"]],
                    "sstables": [
                        {"table": "table-00000001", "level": 1, "block": 7, "cached": False, "found": True},
                        {"table": "table-00000000", "level": 2, "block": 0, "cached": True, "found": False},
                    ],
                },
                {"node": "n3", "state": "lost"},
                {"node": "n4", "state": "answered", "memtable": "unknown", "siblings": 1},
            ],
            "merge": "merged",
            "siblings": 2,
            "guarantee": "eventual",
        }
    )
    headings = [line.split()[1] for line in lines if line[:1].isdigit()]
    assert headings == ["partition", "coordinator", "replicas", "memtable", "bloom", "sstables", "merge", "guarantee"]
    text = "\n".join(lines)
    assert "partition 3 of 4" in text
    assert "n3  lost" in text
    assert "n1  hit, 2 versions" in text
    assert "n2  miss" in text
    assert text.count("n4  not reported by the node's engine") == 3
    assert "n1  not checked: found in the memtable" in text
    assert "n2  table-00000003  definitely absent" in text
    assert "n2  table-00000001, level 1, block 7, from disk: 1 version" in text
    assert "    table-00000000, level 2, block 0, from the block cache: not found (Bloom filter false positive)" in text


def test_addresses_come_from_the_option_then_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVBUS_CONNECT", "tcp://a:1")
    assert addresses(ClusterOptions(connect="tcp://b:2, tcp://c:3")) == ["tcp://b:2", "tcp://c:3"]
    assert addresses(ClusterOptions()) == ["tcp://a:1"]


@pytest.mark.parametrize("word", [b"plain", b"two words", b"it's\t\\x", b"e\x1b[31mRED\nnl", b"\xff\xfe"])
def test_shell_word_is_printable_and_round_trips_through_bash(word: bytes) -> None:
    quoted = shell_word(os.fsdecode(word))
    assert quoted.isprintable()
    assert subprocess.run(["bash", "-c", f"printf %s {quoted}"], capture_output=True, check=True).stdout == word


def test_missing_cluster_location_error_names_both_options(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("KVBUS_CONNECT", raising=False)
    monkeypatch.delenv("KVBUS_DIR", raising=False)
    with pytest.raises(typer.BadParameter, match=r"--dir .* --connect"):
        addresses(ClusterOptions())


@pytest.mark.parametrize("address", ["tcp://a", "tcp://:1", "tcp://a:x"])
def test_a_malformed_address_is_refused(address: str) -> None:
    with pytest.raises(typer.BadParameter, match="has an invalid node address; use tcp://host:port"):
        addresses(ClusterOptions(connect=address))


def test_unencodable_characters_are_written_as_escapes() -> None:
    said = "from kvbus.cli.error_handling import open_closed_streams; open_closed_streams(); print('a – ü')"
    for encoding, written in (("ascii", b"a \\u2013 \\xfc\n"), ("utf-8", "a – ü\n".encode())):
        command = [sys.executable, "-c", said]
        done = subprocess.run(command, env={"PYTHONIOENCODING": encoding}, capture_output=True, check=False)
        assert (done.stdout, done.stderr) == (written, b"")


def test_a_printed_command_works_where_kvbus_is_not_on_the_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (there := tmp_path / "kvbus").write_text("#!/bin/sh")
    there.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert own_command() == "kvbus"
    there.unlink()
    beside = Path(sys.executable).parent
    monkeypatch.chdir(tmp_path)
    assert own_command() == shell_word(beside / "kvbus")
    monkeypatch.chdir(beside.parent)
    assert own_command() == f"{beside.name}/kvbus"
