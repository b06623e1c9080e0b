"""A long table looks like any other table."""

import pytest

from kvbus.cli.output import long_table, table

ROWS = [["a", "1"], ["日本語" * 9, ""], ["[bold]", "é" * 40], ["k", "x" + "語" * 70]]


@pytest.mark.parametrize("columns", [30, 61, 250])
@pytest.mark.parametrize("count", [0, 1, 4])
def test_a_long_table_has_the_text_of_a_table(capsys, monkeypatch, columns, count):
    monkeypatch.setenv("COLUMNS", str(columns))
    table(["key", "value"], ROWS[:count], cut=["key", "value"])
    expected = capsys.readouterr()
    long_table(["key", "value"], ROWS[:count])
    assert capsys.readouterr() == expected
