"""The ``kvbus`` command line. Commands import heavy modules lazily, so that they start quickly."""
