"""The consistency modes of kvbus. Each mode is a plug-in with a pure state machine that implements ``Mode``."""
