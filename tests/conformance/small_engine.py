"""Engine options that make a few writes cause flushes and compactions."""

from kvbus_storage.options import EngineOptions
from tests.conformance.engine_bench import OLD_S

SMALL = EngineOptions(
    memory_bytes=1 << 20,
    segment_age_s=OLD_S,
    block_bytes=64,
    table_bytes=2048,
    level0_runs=2,
    level1_bytes=4096,
    level_ratio=2,
    guard_bytes=1024,
    compaction_bytes_s=1 << 40,
)
