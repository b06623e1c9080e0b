"""Replica placement: the hash ring, the assignment of partitions to nodes, load bounds and preference order."""
