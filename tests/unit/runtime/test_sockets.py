"""The scheduling policy of libzmq's threads."""

import os
import sys
from pathlib import Path

import pytest
import zmq

from kvbus.runtime.transport.sockets import open_context

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has SCHED_BATCH")


def thread_ids():
    return {int(task.name) for task in Path("/proc/self/task").iterdir()}


def test_only_the_threads_of_libzmq_get_the_batch_policy():
    before = thread_ids()
    with open_context():
        assert {os.sched_getscheduler(thread) for thread in thread_ids() - before} == {os.SCHED_BATCH}
        assert os.sched_getscheduler(0) == os.SCHED_OTHER


def test_the_context_works_if_a_sandbox_refuses_the_policy(monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    monkeypatch.setattr(os, "sched_setscheduler", refuse)
    with open_context() as context, context.socket(zmq.ROUTER) as socket:
        assert socket.bind_to_random_port("tcp://127.0.0.1") > 0
