"""A misused client names the fix before it connects."""

import pickle
from datetime import timedelta

import pytest

from kvbus import AsyncClient, Client


def test_timedelta_as_a_ttl_names_the_conversion():
    with Client("inproc://unused") as client:
        for call in (lambda ttl: client.put("k", "v", ttl_ms=ttl), lambda ttl: client.touch("k", ttl)):
            with pytest.raises(TypeError, match="ttl_ms must be an int of milliseconds, not timedelta; pass duration"):
                call(timedelta(minutes=1))


@pytest.mark.parametrize(("option", "expected"), [("w", "an int"), ("cl", "a str"), ("receipt", "a bool")])
def test_option_names_its_own_type(option, expected):
    with Client("inproc://unused") as client, pytest.raises(TypeError, match=f"{option} must be {expected}, not list"):
        client.put("k", "v", **{option: []})


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_pickling_advises_passing_the_url(kind):
    client = kind("inproc://unused")
    for each in (client, client.get, client.lock("name", ttl_ms=1000)):
        with pytest.raises(TypeError, match="pass the cluster's URL"):
            pickle.dumps(each)
