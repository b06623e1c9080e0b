"""The parts that all benchmarks share: child processes, measurements, performance targets and reports."""
