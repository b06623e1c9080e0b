"""The client's pure state machine: routing, batching, retries and cluster discovery."""
