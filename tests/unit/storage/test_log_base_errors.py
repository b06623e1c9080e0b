"""The error for a corrupt log base is a complete sentence."""

import pytest

from kvbus.errors import CorruptionError
from kvbus.sim.disk import MemoryDisk
from kvbus_storage.log.format import BASE_NAME
from kvbus_storage.log.recovery import read_base


@pytest.mark.parametrize(("data", "problem"), [(b"x", "is cut short"), (b"x" * 64, "fails its check")])
def test_error_names_the_problem(data, problem):
    disk = MemoryDisk()
    disk.replace(BASE_NAME, data)
    with pytest.raises(CorruptionError, match=f"the log base {problem};"):
        read_base(disk)
