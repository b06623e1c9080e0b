"""Every setting that takes a size accepts the same spellings."""

import pytest
from pydantic import ValidationError

from kvbus.config.schema import KeyspaceSection, RepairSection, StorageSection

pytestmark = pytest.mark.parametrize(
    ("section", "setting"),
    [
        (KeyspaceSection, "quota_bytes"),
        (StorageSection, "memory_budget"),
        (StorageSection, "compaction_rate"),
        (RepairSection, "between_dcs"),
    ],
)
SIZES = {
    5_000_000: 5_000_000,
    "5000000": 5_000_000,
    "7000000B": 7_000_000,
    "10GB": 10**10,
    "10 gb": 10**10,
    "10G": 10**10,
    "10Gi": 10 << 30,
    "1.5MiB": 3 << 19,
    "64MB/s": 64_000_000,
    "80Mbit": 10_000_000,
}


def test_size_is_a_number_with_an_optional_unit(section, setting):
    sizes = {given: getattr(section(**{setting: given}), setting) for given in SIZES}
    assert sizes == SIZES
    assert {type(size) for size in sizes.values()} == {int}


@pytest.mark.parametrize("given", [-1, 1.5, True, "2000TiB"])
def test_value_of_another_type_or_range_is_refused(section, setting, given):
    with pytest.raises(ValidationError):
        section(**{setting: given})


@pytest.mark.parametrize("given", ["", "0.5", "10i", "-1GB", "0,5MB", "1,500MB", "1.2.3GB", "1GB 500MB", "10 apples"])
def test_other_text_is_refused_with_examples(section, setting, given):
    with pytest.raises(ValidationError, match='a size such as "10GB"'):
        section(**{setting: given})
