"""The verdict of the cost check, and the file of its table."""

import pytest

from benchmarks.harness.measurement import BenchmarkError
from benchmarks.request_cost import table

CASE = "cp put batch"


@pytest.mark.parametrize("figure", ["bytecodes", "client_bytecodes", "fsyncs"])
@pytest.mark.parametrize(
    ("factor", "fails", "text"), [(1.011, True, "+1.1 %"), (1.009, False, "within 1 %"), (0.9, False, "cheaper")]
)
def test_only_a_rise_of_more_than_one_percent_fails(figure, factor, fails, text):
    committed = table.read()
    changed = committed[CASE]._replace(**{figure: getattr(committed[CASE], figure) * factor})
    has_risen, report = table.compare(committed, committed | {CASE: changed})
    assert has_risen == fails
    assert text in report


def test_fsync_in_a_get_fails_although_the_bytecodes_fall():
    committed = table.read()
    assert table.compare(committed, {"ap get x1": committed["ap get x1"]._replace(bytecodes=1, fsyncs=1)})[0]


def test_table_is_read_as_written_and_must_have_every_case(tmp_path):
    path = tmp_path / "table.txt"
    table.write(table.read(), path)
    assert table.read(path) == table.read()
    path.write_text(path.read_text().replace(CASE, "cp put other"))
    with pytest.raises(BenchmarkError, match=f"{CASE}.*--update"):
        table.read(path)
