"""The commit log (write-ahead log): its format, writer and recovery."""
