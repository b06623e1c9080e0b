"""Simulated members that run the oldest supported release."""

from dataclasses import replace

from kvbus.core.topology.features import REQUIRED
from kvbus.node import assembly


def run_old_version(monkeypatch, *names, features=REQUIRED):
    """Make nodes announce only ``features`` from their next start. Return their names as a set that a test may edit."""
    old, hello = set(names), assembly._hello

    def old_hello(config, *rest):
        current = hello(config, *rest)
        return replace(current, features=features) if config.name in old else current

    monkeypatch.setattr(assembly, "_hello", old_hello)
    return old
