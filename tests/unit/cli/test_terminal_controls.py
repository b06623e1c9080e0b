"""Control characters in keys, values and messages do not reach a terminal."""

import json
import sys

import pytest

from kvbus.cli.output import print_json, print_stderr, print_styled, say, table
from kvbus.transfer.export import output_format
from kvbus.transfer.records import Record, Version

CONTROLS = "\x1b\x07\r\x7f\x9b\u202e\u2066\u200f"
TEXT = f"größe{CONTROLS}]0;title"


@pytest.fixture
def terminal(capsys, monkeypatch):
    def shown(show):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setenv("TERM", "dumb")
        show()
        text = "".join(capsys.readouterr())
        assert "größe" in text
        assert set(text).isdisjoint(CONTROLS)
        return text

    return shown


@pytest.mark.parametrize("show", [say, print_stderr, print_styled, lambda text: table(["name"], [[text]])])
def test_text_shows_controls_as_escapes(terminal, show):
    assert r"\x1b\x07\r\x7f\x9b\u202e" in terminal(lambda: show(TEXT))


def test_tabs_and_line_breaks_stay(terminal):
    assert terminal(lambda: say("größe\t1\n2")) == "größe\t1\n2\n"


def test_json_keeps_its_meaning(terminal):
    assert json.loads(terminal(lambda: print_json({TEXT: [TEXT]}))) == {TEXT: [TEXT]}


def test_dump_to_a_terminal_keeps_its_meaning(terminal):
    def dump():
        _, encode = output_format(None, False, True, False)
        sys.stdout.write(encode([Record(TEXT.encode(), (Version(TEXT.encode(), None),))]).decode())

    assert json.loads(terminal(dump)) == {"key": TEXT, "value": TEXT}
