"""The RocksDB engine, which requires the ``rocks`` extra."""

from kvbus.errors import ConfigError

try:
    from kvbus_storage.rocks.opening import ROCKS
except ModuleNotFoundError as error:
    if error.name != "rocksdict":
        raise
    raise ConfigError('the engine "rocks" needs RocksDB; install it: pip install "kvbus[rocks]"') from error

__all__ = ["ROCKS"]
