"""Shared operating system facilities: child processes, DNS, durable directories, shell quoting and text encodings."""
