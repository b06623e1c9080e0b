"""A test fails if the block of a job has suppressed one of its own assertions."""

pytest_plugins = ["pytester"]

TESTS = """
import asyncio, logging
from unittest.mock import Mock
import pytest
import application

pytestmark = pytest.mark.kvbus(mode="sim", nodes=1, keyspaces={"default": "cp"})

@pytest.fixture
def job(kvbus_cluster):
    logging.disable()
    queue = kvbus_cluster.client().queue("mail/", str)
    queue.put("invoice")
    yield queue.claim()
    logging.disable(logging.NOTSET)

def test_own(job):
    with job:
        assert job.value == "welcome"

def test_mock_in_a_group(job):
    async def check():
        Mock().assert_called()

    async def run():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(check())

    with job:
        asyncio.run(run())

def test_application(job):
    with job:
        application.send(job.value)
"""


def test_only_the_assertions_of_the_test_fail_it(pytester):
    pytester.makeini("[pytest]\nasyncio_default_fixture_loop_scope = function")
    pytester.makepyfile(test_mail=TESTS, application="def send(mail):\n    assert not mail")
    result = pytester.runpytest_subprocess("-q", "-p", "no:cacheprovider")
    result.assert_outcomes(passed=1, failed=2)
    result.stdout.fnmatch_lines(
        ["*assert 'invoice' == 'welcome'", "*job has suppressed*", "FAILED *test_own*", "FAILED *test_mock*"]
    )
