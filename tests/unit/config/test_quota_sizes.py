"""The sizes that ``quota_bytes`` and ``--quota`` accept."""

import pytest
from pydantic import ValidationError

from kvbus.config.schema import KeyspaceSection, RepairSection, StorageSection


@pytest.mark.parametrize(
    ("given", "size_bytes"),
    [(0, 0), (5000, 5000), ("5000", 5000), ("10GB", 10**10), ("10 gb", 10**10), ("1.5MiB", 3 << 19), ("7B", 7)],
)
def test_quota_is_a_number_or_a_size(given, size_bytes):
    quota_bytes = KeyspaceSection(quota_bytes=given).quota_bytes
    assert (type(quota_bytes), quota_bytes) == (int, size_bytes)


@pytest.mark.parametrize("given", [-1, 1.5, True, "", "0.5", "10G", "10i", "10Gbit", "10GB please", "-1GB", "2000TiB"])
def test_other_quotas_are_refused(given):
    with pytest.raises(ValidationError):
        KeyspaceSection(quota_bytes=given)


def test_every_size_may_have_a_binary_unit_of_kubernetes():
    assert KeyspaceSection(quota_bytes="10Gi").quota_bytes == 10 << 30
    assert StorageSection(memory_budget="512Mi").memory_budget == 512 << 20
    assert RepairSection(between_dcs="64Ki").between_dcs == 64 << 10
