"""The LSM-tree engine: memtables, levels of SSTables, flushes and compaction."""
