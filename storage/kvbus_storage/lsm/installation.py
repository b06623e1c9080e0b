"""Installation of background job results, and classification of failures as transient or fatal."""

import logging
from collections.abc import Callable
from traceback import clear_frames

from kvbus.errors import CorruptionError, ReadOnly, WorkerDied
from kvbus_storage.disk_space import is_out_of_space
from kvbus_storage.log.commit_log import CommitLog
from kvbus_storage.lsm.catalog import Catalog
from kvbus_storage.lsm.manifest_format import VersionEdit
from kvbus_storage.lsm.shape.guards import choose_guards
from kvbus_storage.lsm.throttling import Throttle

logger = logging.getLogger(__name__)


class Installer:
    """Applies version edits, which are changes to the set of live tables, to the catalog.

    ``failures`` counts the failed jobs and edits. ``is_busy`` is true while the worker runs a job. Unlisted table files
    are not deleted during that time, because they may be the job's output, which the manifest does not list yet.
    """

    def __init__(self, log: CommitLog, catalog: Catalog, throttle: Throttle) -> None:
        self._log = log
        self._catalog = catalog
        self._throttle = throttle
        self.is_busy = False
        self.failures = 0
        self._has_leftovers = False

    def is_ready(self) -> bool:
        """Retry the work that a full disk prevented, and return whether the next job may start.

        No table is written before a manifest exists, because recovery treats tables without a manifest as corruption.
        """
        if self._has_leftovers:
            self.remove_leftovers()
        return not self._has_leftovers and self.attempt(self._catalog.ensure_manifest) is None

    def install(self, edit: VersionEdit) -> None:
        """Apply an edit. Then, if disk space allows, update the guards (the keys at which tables are split).

        If the edit is fsynced in the background, the caller must call :meth:`update_guards` afterwards.

        Raises:
            CorruptionError: A new table cannot be read.
            OSError: The disk is full or has failed.
        """
        self._catalog.install(edit)
        if not self._catalog.is_syncing:
            self.update_guards()

    def update_guards(self) -> None:
        """Choose the guards for the current tables, and record them if they have changed and disk space allows.

        Raises:
            OSError: The disk has failed.
        """
        guards = choose_guards(self._catalog.levels, self._log.options)
        if guards != list(self._catalog.levels.guards):
            try:
                self._catalog.install(VersionEdit(guards=guards))
            except OSError as error:
                if not is_out_of_space(error):
                    raise
                self._throttle.delay_jobs()

    def attempt(self, operation: Callable[[], None]) -> Exception | None:
        """Call ``operation``. Return its error if the failure is transient, or None on success.

        Raises:
            OSError: The disk failed. The engine has stopped.
        """
        try:
            operation()
        except CorruptionError as error:
            # The worker's new output is unreadable, but writing it again may succeed.
            self.record_failure("install", error)
            return error
        except ReadOnly as error:
            logger.warning("the new tables could not be installed; the job will be retried: %s", error)
            self._throttle.delay_jobs()
            self.remove_leftovers()
            return error
        except OSError as error:
            self.record_failure("install", error)
            return error
        return None

    def record_failure(self, activity: str, error: Exception) -> None:
        """Record a failure, and clean up so that the operation can be retried.

        Raises:
            Exception: ``error`` is raised again if it is not transient.
        """
        self.failures += 1
        if isinstance(error, OSError) and not isinstance(error, (FileExistsError, FileNotFoundError)):
            if not is_out_of_space(error):
                self._log.stop(error)
                raise error
            # The disk is full. Delay only background jobs, because writes can continue as long as the log has space.
            self._throttle.delay_jobs()
        elif not isinstance(error, (WorkerDied, CorruptionError, FileExistsError, FileNotFoundError)):
            raise error
        if isinstance(error, FileExistsError):
            # A file already has the next table's name. Skip that table number, because the file may be impossible to
            # delete.
            self._catalog.allocate_number()
        # The error can outlive this call in a reference cycle or a log record. Its frames would then keep tables from
        # being deleted.
        clear_frames(error.__traceback__)
        logger.warning("%s failed and will be tried again: %s", activity, str(error))
        self.remove_leftovers()

    def remove_leftovers(self) -> None:
        """Delete the output of a failed job, either now or before the next job starts.

        Raises:
            OSError: The disk failed. The engine has stopped.
        """
        self._has_leftovers = True
        if self.is_busy:
            return
        try:
            self._catalog.remove_leftovers()
        except OSError as error:
            if not is_out_of_space(error):
                self._log.stop(error)
                raise
            self._throttle.delay_jobs()
            return
        self._has_leftovers = False
