"""The two parts of the main benchmark: throughput in a closed loop, and latency with slow disks."""
