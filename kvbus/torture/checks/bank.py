"""The checker of the bank workload. Every account starts at 0, so the accounts of one tag always add up to 0."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of


@dataclass(slots=True)
class Transfer:
    """A transfer, which a client may send several times with the same id. It also writes the key ``journal_key``.

    Attributes:
        commits: The time and the revision of each acknowledgement.
        may_have_committed: Whether any attempt has an unknown outcome.
    """

    source: bytes
    target: bytes
    amount: int
    journal_key: bytes
    commits: list[tuple[float, int]] = field(default_factory=list[tuple[float, int]])
    may_have_committed: bool = False


class Audit(NamedTuple):
    """A read of all accounts of one tag in one transaction, and the time at which it was sent."""

    start: float
    balances: Mapping[bytes, int]
    revisions: Mapping[bytes, int]


def check_bank(transfers: Sequence[Transfer], audits: Sequence[Audit], final: Mapping[bytes, int | None]) -> Verdict:
    """Check a run. ``final`` maps each account to its balance, and each journal key to its amount or to None."""
    violations = [
        f"a read of all accounts returned {dict(each.balances)}" for each in audits if sum(each.balances.values())
    ]
    balances: dict[bytes, int] = {}
    for transfer in transfers:
        violations += _transfer_violations(transfer, audits, final)
        amount = final.get(transfer.journal_key) or 0
        balances[transfer.source] = balances.get(transfer.source, 0) - amount
        balances[transfer.target] = balances.get(transfer.target, 0) + amount
    violations += [
        f"{account.decode()} holds {final.get(account)}, but its transfers add up to {balance}"
        for account, balance in balances.items()
        if (final.get(account) or 0) != balance
    ]
    committed = sum(bool(transfer.commits) for transfer in transfers)
    success = f"{committed} transfers were applied once, and {len(audits)} reads had the right sum"
    return verdict_of("bank", violations, success, len(transfers) + len(audits))


def _transfer_violations(transfer: Transfer, audits: Sequence[Audit], final: Mapping[bytes, int | None]) -> list[str]:
    name = transfer.journal_key.decode()
    if transfer.journal_key not in final:
        return [f"the final read of {name} failed"]
    is_stored = final[transfer.journal_key] is not None
    if not transfer.commits:
        return [f"{name} was rejected, but it was applied"] if is_stored and not transfer.may_have_committed else []
    if not is_stored:
        return [f"{name} was acknowledged, but it is lost"]
    acknowledged_at, revision = transfer.commits[0]
    if any(other != revision for _, other in transfer.commits):
        return [f"{name} was applied twice, at the revisions {[each for _, each in transfer.commits]}"]
    return [
        f"a read that began at {audit.start:.3f} s missed {name}, which was acknowledged at {acknowledged_at:.3f} s"
        for audit in audits
        if audit.start > acknowledged_at
        and min(audit.revisions.get(account, revision) for account in (transfer.source, transfer.target)) < revision
    ]
