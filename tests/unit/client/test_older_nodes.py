"""A node of an earlier version refuses a new field without naming the remedy, so the client adds it."""

from kvbus import BadRequest, Unsupported
from kvbus.client.replies import error_of
from kvbus.core.operations import OPTIONS, OptionSpec


def refusal_of(field):
    return error_of({"code": "bad_request", "message": f"scan has no field {field!r}", "field": field})


def test_refusal_of_a_new_field_names_the_upgrade(monkeypatch):
    monkeypatch.setitem(OPTIONS, "later", OptionSpec("flag", feature="later"))
    error = refusal_of("later")
    assert (type(error), error.details["field"]) == (Unsupported, "later")
    assert "upgrade kvbus on all members" in error.message


def test_refusal_of_a_field_that_every_version_knows_is_unchanged():
    assert type(refusal_of("stale")) is BadRequest
