"""Background work: anti-entropy, hinted handoff, rebuilding, rebalancing and tombstone garbage collection."""
