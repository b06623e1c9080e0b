"""The changes to a topology document that switch a keyspace to another mode.

A switch fills a new generation of the keyspace, the *target*, while the current generation, the *source*, serves the
clients. Each function returns the next document, or its argument if the change is already in effect.

===========  ======================================================================================================
``prepare``  Adds the target, which only the switch can address.
``freeze``   Makes every member hold the keyspace's requests.
``thaw``     Ends a freeze that has lasted too long. The switch can freeze the keyspace again.
``commit``   Drops the source and serves the target under the keyspace's name.
``cancel``   Drops the target. Its generation is never used again, because late writes may still arrive for it.
===========  ======================================================================================================
"""

from dataclasses import replace

from kvbus.core.keyspace import CANCELLED, SWITCHED, DroppedKeyspace, Keyspace, space_of
from kvbus.core.topology.document import Document, Switch
from kvbus.core.topology.features import DROP_KEYSPACE, SWITCH_MODE, needed_by
from kvbus.errors import BadRequest, StaleEpoch


def next_generation(document: Document, source: Keyspace) -> int:
    """Return the first generation that neither ``source`` nor the target of a cancelled switch has used."""
    return 1 + max([source.generation, *(each.generation for each in document.dropped if each.name == source.name)])


def prepare(document: Document, target: Keyspace, run_id: str) -> Document:
    """Begin a switch. The caller has checked that no other switch is in progress."""
    features = tuple(sorted({*document.features, *needed_by(target), DROP_KEYSPACE, SWITCH_MODE}))
    return replace(document.next(), switch=Switch(target, run_id), features=features)


def freeze(document: Document, name: str, generation: int) -> Document:
    """Freeze the keyspace whose target has this generation.

    Raises:
        BadRequest: The switch has ended.
    """
    switch = document.switch_to(name, generation)
    if switch is None:
        raise switch_ended(name)
    after = document.next()
    return document if switch.frozen_in else replace(after, switch=switch._replace(frozen_in=after.epoch))


def thaw(document: Document, frozen_in: int) -> Document:
    """End the freeze that began in the epoch ``frozen_in``."""
    if document.switch is None or document.switch.frozen_in != frozen_in:
        return document
    return replace(document.next(), switch=document.switch._replace(frozen_in=0))


def commit(document: Document, source: Keyspace, generation: int, frozen_in: int) -> Document:
    """Replace ``source`` with the target, which is complete as of the freeze that began in the epoch ``frozen_in``.

    Raises:
        BadRequest: The switch was cancelled.
        StaleEpoch: That freeze has ended, so the target may lack writes.
    """
    switch = document.switch_to(source.name, generation)
    if switch is None:
        if is_committed(document, source.name, generation):
            return document
        raise switch_ended(source.name)
    if not frozen_in or switch.frozen_in != frozen_in:
        raise StaleEpoch(f"the pause of {source.name} has ended; freeze the keyspace again")
    others = [each for each in document.keyspaces if each.name != source.name]
    dropped = (*document.dropped, DroppedKeyspace.of(source, SWITCHED))
    return replace(document.next(), keyspaces=(*others, switch.target), dropped=dropped, switch=None)


def cancel(document: Document, name: str, generation: int) -> Document:
    """Cancel the switch whose target has this generation, unless it has ended."""
    return document if document.switch_to(name, generation) is None else document.without_switch().next()


def is_committed(document: Document, name: str, generation: int) -> bool:
    """Return whether this generation of a keyspace serves the clients, or has served them."""
    is_cancelled = any(each[:2] == (name, generation) and each.cause == CANCELLED for each in document.dropped)
    return not is_cancelled and document.generation_of(name) >= generation


def switch_ended(name: str) -> BadRequest:
    """Return the error for a step of a switch that is no longer in progress."""
    return BadRequest(
        f"the switch of {name} was cancelled, because the members changed, the keyspace was dropped or a member did "
        "not hear from the command"
    )


def origin_spaces(document: Document) -> dict[int, int]:
    """Map the number of each keyspace that results from switches to that of the generation before the first switch.

    The target of a switch in progress is included. Records that must outlive a generation are stored under that number.
    """
    origins: dict[str, int] = {}
    for each in document.dropped:
        if each.cause == SWITCHED:
            origins.setdefault(each.name, each.space)
        elif each.cause != CANCELLED:
            origins.pop(each.name, None)
    spaces = {space_of(name, document.generation_of(name)): origin for name, origin in origins.items()}
    if document.switch is not None:
        name = document.switch.target.name
        spaces[document.switch.target.space] = origins.get(name, space_of(name, document.generation_of(name)))
    return spaces
