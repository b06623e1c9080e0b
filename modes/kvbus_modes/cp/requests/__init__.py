"""The path of a CP request from the receiving node to the Raft leader and back."""
