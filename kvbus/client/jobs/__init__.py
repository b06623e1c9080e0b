"""The parts of a job queue that both clients share. Source: docs/reference/queues.md."""
