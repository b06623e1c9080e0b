"""Outside UTC, an index refuses to compare a time that has a zone with one that has none, as Python does."""

import time
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta

import pytest

pytestmark = [
    pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": {"mode": "cp"}}),
    pytest.mark.usefixtures("zone"),
]
AWARE, HOUR = datetime(2027, 1, 4, 12, tzinfo=UTC), timedelta(hours=1)
NAIVE = AWARE.replace(tzinfo=None)


@dataclass
class Reminder:
    due: datetime | None
    owner: str = "anna"


@pytest.fixture
def zone(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", getattr(request, "param", "EAST-1"))
        time.tzset()
        yield
    time.tzset()


def indexed(cluster, times, *fields):
    reminders = cluster.client().collection("r/", Reminder)
    reminders.put_many({(number,): Reminder(each) for number, each in enumerate(times)})
    index = reminders.index(*fields or ["due"])
    index.create()
    return index


def assert_refused(index, *parts, **bounds):
    for query in (index.page, index.count, lambda *arguments, **named: [*index.items(*arguments, **named)]):
        with pytest.raises(TypeError, match=r"the field due .*the key \(\d,\).*astimezone\(\)"):
            query(parts, **bounds)


@pytest.mark.parametrize("zone", ["EAST-1", "WEST5", "GMT0BST,M3.5.0/1,M10.5.0"], indirect=True)
@pytest.mark.parametrize(("stored", "asked"), [(AWARE, NAIVE), (NAIVE, AWARE)], ids=["naive query", "naive records"])
def test_query_is_refused_whether_or_not_a_record_would_match(kvbus_cluster, stored, asked):
    index = indexed(kvbus_cluster, [None, stored])
    assert index.count(start=stored) == 1
    for each in (asked - HOUR, asked, asked + HOUR, asked.isoformat()):
        assert_refused(index, each)
        assert_refused(index, start=each)
        assert_refused(index, start=stored - HOUR, end=each)


def test_time_after_other_fields_is_compared_only_with_the_records_that_they_select(kvbus_cluster):
    index = indexed(kvbus_cluster, [AWARE], "owner", "due")
    assert index.count(("bert",), end=NAIVE) == 0
    assert_refused(index, "anna", end=NAIVE)


@pytest.mark.parametrize("naive_at", range(3))
def test_time_with_a_zone_takes_a_record_without_one_among_others_for_utc(kvbus_cluster, naive_at):
    index = indexed(kvbus_cluster, [(NAIVE if at == naive_at else AWARE) + at * HOUR for at in range(3)])
    for at in range(3):
        bound = (AWARE + at * HOUR).astimezone()
        assert [key for key, _ in index.items((bound,))] == [(at,)]
        assert [index.count(start=bound), len(index.page(start=bound).items)] == [3 - at] * 2
        assert len(index.page(end=bound).items) == at
    assert_refused(index, end=NAIVE)


def test_remedy_works_if_only_unsampled_records_have_a_zone(kvbus_cluster):
    index = indexed(kvbus_cluster, [NAIVE - HOUR, AWARE, NAIVE + HOUR])
    assert_refused(index, start=AWARE)
    assert [key for key, _ in index.items(start=AWARE.astimezone(UTC).replace(tzinfo=None))] == [(1,), (2,)]


@pytest.mark.parametrize("stored", [AWARE, NAIVE])
def test_times_of_one_form_and_dates_are_compared(kvbus_cluster, stored):
    index = indexed(kvbus_cluster, [stored, stored + HOUR])
    assert [index.count(end=stored + HOUR), len(index.page(start=date(2027, 1, 4)).items)] == [1, 2]


def test_zones_are_looked_up_once(kvbus_cluster, monkeypatch):
    index, requests = indexed(kvbus_cluster, [AWARE]), []
    assert index.count(start=AWARE) == 1
    page = index._stored.page
    monkeypatch.setattr(index._stored, "page", lambda **arguments: requests.append(arguments) or page(**arguments))
    assert (index.count(end=AWARE), len(requests)) == (0, 1)


@pytest.mark.parametrize("zone", ["UTC0"], indirect=True)
def test_local_time_in_utc_needs_no_zone(kvbus_cluster):
    index = indexed(kvbus_cluster, [AWARE, AWARE + HOUR])
    assert [index.count(end=NAIVE + HOUR), len(index.page((NAIVE,)).items)] == [1, 1]


@pytest.mark.asyncio
async def test_asyncio_client_refuses_a_local_time_in_a_collection_without_a_type(kvbus_cluster):
    async with kvbus_cluster.async_client() as client:
        reminders = client.collection("r/")
        await reminders.put("call", {"due": AWARE.isoformat()})
        await (index := reminders.index("time:due")).create()
        with pytest.raises(TypeError, match="time zone"):
            await index.count(end=NAIVE)


def test_time_without_a_zone_is_checked_for_each_selection(kvbus_cluster):
    reminders = kvbus_cluster.client().collection("r/", Reminder)
    reminders.put_many({(0,): Reminder(NAIVE, "anna"), (1,): Reminder(AWARE, "ben")})
    index = reminders.index("owner", "due")
    index.create()
    assert index.count(("anna",), end=NAIVE + HOUR) == 1
    assert_refused(index, "ben", end=NAIVE + HOUR)
