"""The keys, values and pages of collections, which both clients share."""
