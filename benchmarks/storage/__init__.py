"""The storage benchmark: ``python -m benchmarks.storage`` compares the engine with other embedded stores."""
