"""The times that ``kvbus restore`` accepts."""

import pytest

from kvbus.system.time_text import local_text, parse_period, utc_text

TIME_MS = 1_798_812_330_000


@pytest.mark.parametrize(
    "text",
    [
        "2027-01-01T14:05:30",
        "2027-01-01 14:05:30 UTC",
        "2027-01-01 15:05:30 +0100",
        "2027-01-01 19:35:30+05:30",
        "Fri Jan  1 14:05:30 UTC 2027",
        "Fri Jan  1 11:05:30 -03 2027",
        "Fri Jan  1 02:05:30 PM UTC 2027",
        "Fri 01 Jan 2027 02:05:30 PM UTC",
        "Fri  1 Jan 14:05:30 GMT 2027",
        "Fri, 01 Jan 2027 09:05:30 -0500",
        "Fri Jan 1 15:05:30 2027 +0100",
    ],
)
def test_printed_second_is_parsed(text):
    assert parse_period(text) == (TIME_MS, 1000)


@pytest.mark.parametrize(
    "text", [utc_text(TIME_MS + 7), local_text(TIME_MS + 7), "2027-01-01T14:05:30,007000000+00:00"]
)
def test_fraction_of_a_second_is_kept(text):
    assert parse_period(text) == (TIME_MS + 7, 1)


@pytest.mark.parametrize(
    "text", ["Fri Jan  1 14:05:30 CST 2027", "Fri Jan 1 14:05:30 2027", "01/02/2027", "2027-01-01 14:05 UTC+1", "14:05"]
)
def test_ambiguous_time_is_refused(text):
    with pytest.raises(ValueError, match="not a time"):
        parse_period(text)
