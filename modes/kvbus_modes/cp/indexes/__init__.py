"""Secondary indexes, which each Raft group keeps as hidden records beside its data."""
