"""The advice that errors give when data may be lost for good."""

SALVAGE_ADVICE = (
    "if a majority is permanently lost, save the remaining data with kvbus backup --cl one "
    "(see docs/operations/disaster-recovery.md)"
)
RECOVERY_ADVICE = (
    "Keep the data directory. If other nodes have replicas of its data, move it aside and start the node with an empty "
    'data directory. If it has the only replica, restore a backup (see "Corrupt data" in docs/operations/recovery.md).'
)
