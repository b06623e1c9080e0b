"""The parts around a Raft replica: its entries, snapshots, log retention, expiry, repair and leader transfer."""
