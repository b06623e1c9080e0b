"""The Worker interface: background jobs that would block a node's event loop.

A real node runs the jobs in a separate process. A simulated node runs them in virtual time.
"""

from collections.abc import Callable
from typing import Protocol, TypeVar

Argument = TypeVar("Argument")
Result = TypeVar("Result")


def keep_on() -> None:
    """Do nothing. Pass this function as ``give_way`` to a job that has no node to yield the CPU to."""


class Worker(Protocol):
    """Runs jobs one at a time, in submission order.

    A job is a module-level function and its argument. The function, the argument and the result must be picklable. A
    job can access the node's files but not its memory.
    """

    @property
    def give_way(self) -> Callable[[], object]:
        """A function that a job calls between small units of work, so that the node has priority.

        The function is picklable and is valid for one job only.
        """
        ...

    def submit(
        self, job: Callable[[Argument], Result], argument: Argument, done: Callable[[Result | Exception], object]
    ) -> None:
        """Run ``job(argument)`` in the background.

        Args:
            job: A module-level function.
            argument: The argument for ``job``.
            done: A callback that runs between two steps of the node. It receives the job's result, the exception that
                the job raised, or :class:`~kvbus.errors.WorkerDied`.
        """
        ...

    def close(self) -> None:
        """Stop the worker. It accepts no more jobs, and the callbacks of unfinished jobs are not called."""
        ...
