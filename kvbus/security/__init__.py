"""Credentials files, which identify a cluster's nodes and authorize its clients, and their generation."""
