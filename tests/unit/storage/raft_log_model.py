"""A model of an engine's Raft logs, and random actions on both."""

from dataclasses import dataclass, field
from random import Random

from kvbus.ports.engine import Engine
from kvbus.ports.raft_log import HardState


@dataclass
class Model:
    """The expected log of one group."""

    state: tuple[int, int] = (0, 0)
    offset: int = 0
    offset_term: int = 0
    terms: list[int] = field(default_factory=list[int])
    entries: list[bytes] = field(default_factory=list[bytes])
    applied: int = 0

    def copy(self) -> Model:
        return Model(self.state, self.offset, self.offset_term, [*self.terms], [*self.entries], self.applied)


def act(rng: Random, engine: Engine, group: int, model: Model) -> None:
    """Apply one random replica action to both the engine and the model."""
    log = engine.raft_log
    last = model.offset + len(model.entries)
    choice = rng.random()
    if choice < 0.5:
        first = rng.randint(max(model.offset, model.applied) + 1, last + 1)
        entries = [rng.randbytes(rng.choice((1, 40, 400))) for _ in range(rng.randint(0, 4))]
        terms = [model.state[0] + 1] * len(entries)
        log.append(group, first, terms, entries)
        kept = first - model.offset - 1
        model.terms[kept:], model.entries[kept:] = terms, entries
    elif choice < 0.65:
        model.state = (model.state[0] + 1, rng.randint(0, 3))
        log.save_hard_state(group, HardState(*model.state))
    elif choice < 0.9 and model.applied < last:
        model.applied = rng.randint(model.applied + 1, last)
        log.apply(group, model.applied, [b"g%d" % group], [b"%d" % model.applied])
    elif model.offset < model.applied:
        index = rng.randint(model.offset + 1, model.applied)
        gone = index - model.offset
        model.offset, model.offset_term = index, model.terms[gone - 1]
        del model.terms[:gone], model.entries[:gone]
        log.trim(group, index, model.offset_term)


def check(engine: Engine, models: dict[int, Model]) -> None:
    for group, model in models.items():
        log = engine.raft_log
        last = model.offset + len(model.entries)
        assert (log.hard_state(group), log.last_index(group)) == (model.state, last)
        assert (log.first_index(group), log.applied_index(group)) == (model.offset + 1, model.applied)
        assert log.entries(group, model.offset + 1, last) == model.entries
        assert [log.term(group, index) for index in range(model.offset + 1, last + 1)] == model.terms
        assert log.term(group, model.offset) == model.offset_term
        assert engine.get(b"g%d" % group) == (b"%d" % model.applied if model.applied else None)
