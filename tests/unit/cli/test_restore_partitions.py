"""The list of partitions that ``kvbus restore`` accepts."""

import pytest
import typer

from kvbus.cli.backup.restore import _partitions, restore


def test_list_has_numbers_and_ranges():
    assert _partitions("0, 3,8-11,3") == {0, 3, 8, 9, 10, 11}


@pytest.mark.parametrize("text", ["a", "1,", "-1", "3-2", "1-999999", "1 2", "٣"])
def test_invalid_list_is_refused_with_an_example(text):
    with pytest.raises(typer.BadParameter, match="as in 0,3,8-11"):
        _partitions(text)


def test_exact_restore_of_some_partitions_is_refused():
    with pytest.raises(typer.BadParameter, match="--exact and --partitions"):
        restore("backups", exact=True, partitions="1")
