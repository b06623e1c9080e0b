"""The table of the commands on keys, and the error for every other command.

Source: docs/reference/gateway.md, "Commands".
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from kvbus.gateway.redis.commands import hashes, keys, sets, strings
from kvbus.gateway.redis.replies import RedisError, Reply, shown
from kvbus.gateway.redis.view import View

_ALL_KEYS, _EVERY_OTHER, _TWO_KEYS = slice(1, None), slice(1, None, 2), slice(1, 3)


@dataclass(frozen=True, slots=True)
class Command:
    """A command on keys.

    Attributes:
        arity: The number of arguments, including the name. As in Redis, a negative number is a minimum.
        keys: The positions of the keys among the arguments.
        writes: Whether the command can change a key.
        needs_cp: Whether every form of the command needs a CP keyspace. Other commands check their own options.
        spreads: Whether the command accepts keys with different tags, and then handles each key separately.
        has_short_reply: Whether the reply is a number or a status, however large the set or the hash is.
    """

    run: Callable[[View, list[bytes]], Reply]
    arity: int
    keys: slice = field(default_factory=lambda: slice(1, 2))
    writes: bool = False
    needs_cp: bool = False
    spreads: bool = False
    has_short_reply: bool = False


COMMANDS: Mapping[bytes, Command] = {
    b"GET": Command(strings.get, 2),
    b"MGET": Command(strings.mget, -2, _ALL_KEYS, spreads=True),
    b"STRLEN": Command(strings.strlen, 2),
    b"GETRANGE": Command(strings.getrange, 4),
    b"SUBSTR": Command(strings.getrange, 4),
    b"GETBIT": Command(strings.getbit, 3),
    b"SET": Command(strings.set_, -3, writes=True),
    b"SETEX": Command(strings.setex, 4, writes=True),
    b"PSETEX": Command(strings.setex, 4, writes=True),
    b"GETEX": Command(strings.getex, -2, writes=True),
    b"SETNX": Command(strings.msetnx, 3, writes=True, needs_cp=True),
    b"GETSET": Command(strings.getset, 3, writes=True, needs_cp=True),
    b"GETDEL": Command(strings.getdel, 2, writes=True, needs_cp=True),
    b"APPEND": Command(strings.append, 3, writes=True, needs_cp=True),
    b"SETRANGE": Command(strings.setrange, 4, writes=True, needs_cp=True),
    b"SETBIT": Command(strings.setbit, 4, writes=True, needs_cp=True),
    b"MSET": Command(strings.mset, -3, _EVERY_OTHER, writes=True, needs_cp=True),
    b"MSETNX": Command(strings.msetnx, -3, _EVERY_OTHER, writes=True, needs_cp=True),
    b"INCR": Command(strings.incr, 2, writes=True),
    b"DECR": Command(strings.incr, 2, writes=True),
    b"INCRBY": Command(strings.incr, 3, writes=True),
    b"DECRBY": Command(strings.incr, 3, writes=True),
    b"INCRBYFLOAT": Command(strings.incrbyfloat, 3, writes=True, needs_cp=True),
    b"EXISTS": Command(keys.exists, -2, _ALL_KEYS, spreads=True),
    b"TOUCH": Command(keys.exists, -2, _ALL_KEYS, spreads=True),
    b"TYPE": Command(keys.type_, 2),
    b"MEMORY": Command(keys.memory, -2, slice(2, 3)),
    b"DEL": Command(keys.delete, -2, _ALL_KEYS, writes=True, spreads=True),
    b"UNLINK": Command(keys.delete, -2, _ALL_KEYS, writes=True, spreads=True),
    b"RENAME": Command(keys.rename, 3, _TWO_KEYS, writes=True, needs_cp=True),
    b"RENAMENX": Command(keys.rename, 3, _TWO_KEYS, writes=True, needs_cp=True),
    b"TTL": Command(keys.ttl, 2),
    b"PTTL": Command(keys.ttl, 2),
    b"EXPIRETIME": Command(keys.ttl, 2),
    b"EXPIRE": Command(keys.expire, -3, writes=True),
    b"PEXPIRE": Command(keys.expire, -3, writes=True),
    b"EXPIREAT": Command(keys.expire, -3, writes=True),
    b"PEXPIREAT": Command(keys.expire, -3, writes=True),
    b"PERSIST": Command(keys.persist, 2, writes=True, needs_cp=True),
    b"HGET": Command(hashes.hget, 3),
    b"HMGET": Command(hashes.hmget, -3),
    b"HGETALL": Command(hashes.hgetall, 2),
    b"HKEYS": Command(hashes.hkeys, 2),
    b"HVALS": Command(hashes.hvals, 2),
    b"HLEN": Command(hashes.hlen, 2, has_short_reply=True),
    b"HEXISTS": Command(hashes.hexists, 3, has_short_reply=True),
    b"HSTRLEN": Command(hashes.hstrlen, 3, has_short_reply=True),
    b"HSCAN": Command(hashes.hscan, -3),
    b"HSET": Command(hashes.hset, -4, writes=True, has_short_reply=True),
    b"HMSET": Command(hashes.hset, -4, writes=True, has_short_reply=True),
    b"HDEL": Command(hashes.hdel, -3, writes=True, has_short_reply=True),
    b"HSETNX": Command(hashes.hsetnx, 4, writes=True, needs_cp=True, has_short_reply=True),
    b"HINCRBY": Command(hashes.hincrby, 4, writes=True, needs_cp=True, has_short_reply=True),
    b"HINCRBYFLOAT": Command(hashes.hincrbyfloat, 4, writes=True, needs_cp=True),
    b"SMEMBERS": Command(sets.smembers, 2),
    b"SISMEMBER": Command(sets.sismember, 3, has_short_reply=True),
    b"SMISMEMBER": Command(sets.smismember, -3),
    b"SCARD": Command(sets.scard, 2, has_short_reply=True),
    b"SSCAN": Command(sets.sscan, -3),
    b"SADD": Command(sets.sadd, -3, writes=True, has_short_reply=True),
    b"SREM": Command(sets.srem, -3, writes=True, has_short_reply=True),
    b"SPOP": Command(sets.spop, -2, writes=True, needs_cp=True),
    b"SRANDMEMBER": Command(sets.srandmember, -2),
    b"SMOVE": Command(sets.smove, 4, _TWO_KEYS, writes=True, needs_cp=True),
    b"SUNION": Command(sets.combine, -2, _ALL_KEYS, needs_cp=True),
    b"SINTER": Command(sets.combine, -2, _ALL_KEYS, needs_cp=True),
    b"SDIFF": Command(sets.combine, -2, _ALL_KEYS, needs_cp=True),
    b"SUNIONSTORE": Command(sets.combine, -3, _ALL_KEYS, writes=True, needs_cp=True),
    b"SINTERSTORE": Command(sets.combine, -3, _ALL_KEYS, writes=True, needs_cp=True),
    b"SDIFFSTORE": Command(sets.combine, -3, _ALL_KEYS, writes=True, needs_cp=True),
}

_MISSING_FEATURES = {
    "lists": "LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LMPOP LLEN LRANGE LINDEX LSET LREM LTRIM LINSERT LPOS LMOVE "
    "RPOPLPUSH",
    "blocking commands": "BLPOP BRPOP BLMPOP BLMOVE BRPOPLPUSH BZPOPMIN BZPOPMAX BZMPOP",
    "sorted sets": "ZADD ZREM ZCARD ZCOUNT ZSCORE ZMSCORE ZINCRBY ZRANK ZREVRANK ZRANGE ZREVRANGE ZRANGEBYSCORE "
    "ZREVRANGEBYSCORE ZRANGEBYLEX ZREVRANGEBYLEX ZRANGESTORE ZREMRANGEBYSCORE ZREMRANGEBYRANK ZREMRANGEBYLEX ZLEXCOUNT "
    "ZPOPMIN ZPOPMAX ZMPOP ZRANDMEMBER ZSCAN ZUNION ZUNIONSTORE ZINTER ZINTERCARD ZINTERSTORE ZDIFF ZDIFFSTORE",
    "streams": "XADD XREAD XREADGROUP XRANGE XREVRANGE XLEN XDEL XTRIM XACK XGROUP XINFO XPENDING XCLAIM XAUTOCLAIM",
    "pub/sub": "PUBLISH SUBSCRIBE UNSUBSCRIBE PSUBSCRIBE PUNSUBSCRIBE SPUBLISH SSUBSCRIBE SUNSUBSCRIBE PUBSUB",
    "functions; use EVAL": "FCALL FCALL_RO",
    "cluster mode; connect to it as to a single server": "CLUSTER READONLY READWRITE ASKING SENTINEL",
    "replication commands; the nodes replicate every write": "WAIT WAITAOF REPLICAOF SLAVEOF SYNC PSYNC FAILOVER",
    "expiry times that are exact to the millisecond; use PTTL or EXPIRETIME": "PEXPIRETIME",
    "RDB format; copy keys with kvbus load redis://HOST:PORT/DB": "DUMP RESTORE RESTORE-ASKING MIGRATE",
}
_MISSING = {name.encode(): feature for feature, names in _MISSING_FEATURES.items() for name in names.split()}
# These are the remaining commands of Redis 7.4, except COMMAND, which redis-cli sends by itself and does not need.
_OTHER_COMMANDS = frozenset(
    b"ACL BGREWRITEAOF BGSAVE BITCOUNT BITFIELD BITFIELD_RO BITOP BITPOS COPY DEBUG GEOADD GEODIST GEOHASH GEOPOS "
    b"GEORADIUS GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE HEXPIRE HEXPIREAT "
    b"HEXPIRETIME HPERSIST HPEXPIRE HPEXPIREAT HPEXPIRETIME HPTTL HRANDFIELD HTTL LASTSAVE LATENCY LCS LOLWUT "
    b"MODULE MONITOR MOVE OBJECT PFADD PFCOUNT PFDEBUG PFMERGE PFSELFTEST RANDOMKEY REPLCONF ROLE SAVE SHUTDOWN "
    b"SINTERCARD SLOWLOG SORT SORT_RO SWAPDB XSETID".split()
)


def unsupported(name: bytes) -> RedisError:
    feature = _MISSING.get(name.upper())
    reason = (
        f"the kvbus gateway has no {feature}"
        if feature
        else "docs/reference/gateway.md lists the kvbus gateway's commands"
    )
    # Any other name may be a key or a value that a client has sent by mistake, so it must stay out of the log.
    kind = name.lower().decode() if name.upper() in _OTHER_COMMANDS else (feature or "").partition(";")[0]
    return RedisError(f"unknown command '{shown(name)}': {reason}", kind=kind)
