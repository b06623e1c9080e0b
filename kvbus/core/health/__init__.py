"""Member health: the signals, their detectors, and the ranking of peers. Start with :mod:`.signals`."""
