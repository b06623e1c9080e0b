"""Clusters on the local machine: their directories, configuration files and node processes."""
