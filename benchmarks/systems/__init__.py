"""The systems that the main benchmark starts and compares."""
