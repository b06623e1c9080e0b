"""The workloads that simulated clients run."""
