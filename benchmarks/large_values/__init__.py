"""Benchmarks of values of up to 10 KB, in the cache and above the memory budget."""
