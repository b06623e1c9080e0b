"""The node's Raft replicas: applying entries, snapshots, log retention and leader transfer."""
