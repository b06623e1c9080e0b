"""The advice that errors give when a majority cannot be reached."""

SALVAGE_ADVICE = (
    "if a majority is permanently lost, save the remaining data with kvbus backup --cl one "
    "(see docs/operations/disaster-recovery.md)"
)
