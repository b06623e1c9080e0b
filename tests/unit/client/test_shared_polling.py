"""A thread submits the operations of other threads, which may leave their calls at any moment."""

from kvbus.client.sync.shared_polling import SendingCall, SharedPoller


def test_operation_is_submitted_although_its_thread_leaves_as_soon_as_the_call_is_marked():
    class Leaving(SendingCall):
        def __setattr__(self, name, value):
            super().__setattr__(name, value)
            if name == "is_submitted" and value:
                poller.leave()

    poller, operation, submitted = SharedPoller(), object(), []
    poller.enter(Leaving([operation]))
    poller.submit_new_calls(submitted.append)
    assert submitted == [operation]
