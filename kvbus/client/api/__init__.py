"""The logic of the client's operations, which the sync and async clients share.

The modules of this package use these terms:

- An *outcome* is the reply to an operation or its error.
- A *context* (``ctx``) identifies the versions of a key that a reply has shown. *Siblings* are concurrent versions.
- A *revision* (``rev``) identifies the version of a key in a CP keyspace.
- A *receipt* is the part of a reply that states its consistency guarantee.
- A reply is *degraded* if fewer replicas responded than the keyspace's best-effort quorum asks for.
"""
