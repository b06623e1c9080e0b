"""The simulated process of one node, which starts from its disk, runs ticks and commits, pauses, stops and crashes.

            self.assembly.handshake.mark_rebuilt()
            self.remember_peers()
        for event, fields in out.traces:
            self._log_event(event, fields)
        if out.wake_at is not None and out.wake_at < self._wake_at:
            self._wake_at = out.wake_at
            self._schedule_wake(out.wake_at)
        return out

    def _schedule_wake(self, due: float) -> None:
        # Timers fire slightly late, so that rounding between the two clocks can never make them fire early.
        wait = max(self.clock.instant_of(due) - self._timeline.now, 0.0) + _TIMER_SECONDS
        self._after(wait, partial(self._on_wake, due))

    def _on_wake(self, due: float) -> None:
        """Run a timer tick, unless the wake-up has been superseded or must be deferred."""
        if due != self._wake_at or due == inf:
            return
        self._missed_wake = self._is_busy or self.is_paused
        if self._missed_wake:
            return
        if self.clock.monotonic() < due:
            # The clock has slowed down since this wake-up was scheduled.
            self._schedule_wake(due)
            return
        self._wake_at = inf
        self._step(self._tick())

    def _end_commit(self) -> None:
        if self.is_paused:
            self._commit_ended = True
            return
        self._commit_ended = self._is_busy = False
        try:
            self._group_commit.commit()
        except OSError as error:
            self._fail(error)
            return
        done = self._tick()
        for refused in self.arrivals.drain_into(done):
            self._answer(refused)
        self._step(done)
        self._run_deferred()

    def _answer(self, call: Call) -> None:
        body = encode_reply(call, self.config.limits.reply_bytes)
        self._trace.reply(body)
        origin = call.origin
        assert isinstance(origin, ClientOrigin)
        self._send_reply(origin.routing_id, body)

    def _queue_job(self, job: str) -> None:
        self.arrivals.jobs.append(job)
        self._process_input()

    def _schedule_job(self, job: Job, run_token: object) -> None:
        def run() -> None:
            try:
                job.run()
            finally:
                self._after(job.every_seconds, again)

        def again() -> None:
            self._between_steps(run)

        self._after(job.every_seconds, again)

    def _between_steps(self, callback: Callable[[], object]) -> None:
        """Run ``callback`` now, or defer it while a blocking commit is in progress or the process is paused."""
        if self._is_busy or self.is_paused:
            self._deferred.append(callback)
            return
        try:
            callback()
        except ReadOnly as error:
            self._log_event("job_failed", {"error": str(error)})
        except OSError as error:
            self._fail(error)

    def _drain(self, deadline: float) -> None:
        if self.is_paused or self._is_busy or (self.node.pending() and self._timeline.now < deadline):
            self._after(_DRAIN_STEP_SECONDS, partial(self._drain, deadline))
            return
        try:
            self.directory.shut_down(self.assembly)
        except OSError as error:
            self._fail(error)
            return
        self.disk = self.disk.kill()
        self._exit(notifies_peers=True)

    def _run_until_crash(self) -> None:
        """Before a crash, let the worker and any commit in progress perform a random number of disk operations."""
        # The worker goes first, because its results may trigger a commit. If the crash interrupts the worker, the
        # commit must not run.
        was_interrupted = self.disk.break_off(self._rng.randint(0, 12), self._worker.finish)
        if (self._is_busy or self.syncer.is_busy) and (steps := self._rng.randint(0, 3)) and not was_interrupted:
            self.disk.break_off(steps, self.engine.commit)

    def _fail(self, error: OSError) -> None:
        """Exit immediately, as a real process does after a failed fsync."""
        self._log_event("fatal", {"error": str(error)})
        self.disk = self.disk.kill()
        self._exit(notifies_peers=True)

    def _exit(self, *, notifies_peers: bool) -> None:
        self._run_token = None
        self._worker.close()
        self.is_paused = False
        self.ended_at = self._timeline.now
        self._on_end(notifies_peers)

    def _after(self, seconds: float, callback: Callable[[], object]) -> None:
        """Schedule ``callback``. It is skipped if the current process has exited by then."""
        run_token = self._run_token
        self._timeline.at(self._timeline.now + seconds, lambda: callback() if self._run_token is run_token else None)
