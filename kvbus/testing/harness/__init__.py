"""The test harness: one interface for clusters of real processes and for simulated clusters."""
