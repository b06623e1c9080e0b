"""The summary of ``kvbus slowlog`` points to the node that is slow now."""

from kvbus.cli.admin_requests import NodeResult
from kvbus.cli.status import diagnostics
from tests.unit.cli.invocation import kvbus

ENTRY = {"op": "put", "ks": "default", "key": b"k", "keys": 1, "outcome": "ok", "queue_us": 0, "quorum_us": 600_000}
CLIENT = {"name": "shop", "address": "", "user": ""}


def test_summary_covers_a_stated_recent_period_on_the_clock_of_the_node(monkeypatch):
    now_ms = 10**12
    entries = [
        ENTRY | {"client": CLIENT, "at_ms": now_ms - age_ms, "waited_for": [name]}
        for name, age_ms in [("n3", 0)] * 2 + [("n2", 40_000)] * 9
    ]
    monkeypatch.setattr(diagnostics, "members", lambda _: {})
    monkeypatch.setattr(
        diagnostics, "broadcast", lambda *_: [NodeResult("n1", {"entries": entries, "now_ms": now_ms}, None)]
    )
    recent = kvbus("slowlog")
    assert "slow in the last 30 s" in recent
    assert recent.endswith("n3 (2)")
    assert "n2 (" not in recent
    assert kvbus("slowlog", "--seconds", "600").endswith("n2 (9), n3 (2)")
