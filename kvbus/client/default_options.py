"""The attributes through which both clients report their default options."""

from typing import cast

from kvbus.client.api.options import RequestParams


class DefaultOptions:
    """The base class of the clients. A subclass may use the same attribute names for its own purposes."""

    _defaults: RequestParams

    @property
    def keyspace(self) -> str:
        """The keyspace of operations that do not name one."""
        return cast("str", self._own_or_default("keyspace"))

    @keyspace.setter
    def keyspace(self, value: str) -> None:
        self._set_in_subclass("keyspace", value)

    @property
    def deadline_ms(self) -> int:
        """The timeout in milliseconds of operations that do not set one."""
        return cast("int", self._own_or_default("deadline_ms"))

    @deadline_ms.setter
    def deadline_ms(self, value: int) -> None:
        self._set_in_subclass("deadline_ms", value)

    def _own_or_default(self, name: str) -> object:
        return vars(self)[name] if name in vars(self) else getattr(self._defaults, name)

    def _set_in_subclass(self, name: str, value: object) -> None:
        """Store a subclass's own attribute, which has no effect on operations."""
        if type(self).__module__.startswith("kvbus."):
            raise AttributeError(
                f"a client's {name} cannot be changed; pass {name} to the call, or open another client"
            )
        vars(self)[name] = value
