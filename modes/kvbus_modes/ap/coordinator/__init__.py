"""The coordinator of an AP request, which contacts the replicas and counts the quorum."""
