"""The core workloads A, B and F of YCSB, as a Python application runs them on kvbus, MongoDB and Valkey."""
