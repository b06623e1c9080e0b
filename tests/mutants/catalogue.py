"""The list of all mutants.

Each mutant must be detected by the campaign or by the test that it names. An undetected mutant reveals a gap in the
checks.
"""

from __future__ import annotations

from tests.mutants import (
    backups,
    clients,
    consensus,
    dead_owners,
    direct_gets,
    feeds,
    full_disks,
    hot_keys,
    liveness,
    lost_data,
    metrics,
    moves,
    overload,
    paxos,
    repair,
    retried_writes,
    rollbacks,
    slow_disks,
    sorted_loads,
    storage,
    swarm,
    switching,
    targeted,
    transactions,
    typed,
    typical_bugs,
    watching,
)

CATALOGUE = [
    *targeted.MUTANTS,
    *clients.MUTANTS,
    *dead_owners.MUTANTS,
    *direct_gets.MUTANTS,
    *metrics.MUTANTS,
    *storage.MUTANTS,
    *typical_bugs.MUTANTS,
    *consensus.MUTANTS,
    *paxos.MUTANTS,
    *moves.MUTANTS,
    *overload.MUTANTS,
    *liveness.MUTANTS,
    *lost_data.MUTANTS,
    *watching.MUTANTS,
    *feeds.MUTANTS,
    *repair.MUTANTS,
    *retried_writes.MUTANTS,
    *hot_keys.MUTANTS,
    *rollbacks.MUTANTS,
    *slow_disks.MUTANTS,
    *sorted_loads.MUTANTS,
    *full_disks.MUTANTS,
    *swarm.MUTANTS,
    *switching.MUTANTS,
    *backups.MUTANTS,
    *transactions.MUTANTS,
    *typed.MUTANTS,
]
