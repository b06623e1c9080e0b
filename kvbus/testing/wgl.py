"""The Wing-Gong-Lowe (WGL) search for a linearization of one key's operations.

An *entry* is one operation (see register.py). An *unknown write* is a write that may or may not have been applied. The
entries of unknown writes are *optional*, and all other entries are *required*.

The search builds an order step by step. Each step *takes* one entry, which means that it appends the entry to the
order. An entry is *eligible* for the next step if it was called before any remaining entry returned. The remaining
entries form a linked list in call order, so an entry is removed or restored in constant time. Visited pairs of (entries
taken, key state) are memoized and not explored again. The search is iterative.

Four rules prune the search. If legal orders exist, at least one of them remains after each rule:

- *Take read-only entries immediately.* An eligible entry that does not change the state can move from a later position
  to the current one. The order stays legal, because all other entries see the same states.
- *Place unobserved writes before the next write.* A put or delete is ``idle`` if no other operation depends on it. An
  eligible idle write can move from a later position to just before another put or delete. In both positions, its value
  is overwritten without being observed. Idle writes are taken as a group, because no operation can observe their order.
- *Take equivalent unknown writes in call order.* An unknown write has no return time. If two unknown writes are
  equivalent, the earlier write can therefore take any position that the later write can.
- *Prefer fewer unknown writes.* Skip a state that the search has already reached with the same required entries and
  only a subset of the current unknown writes. Every continuation from here was also possible at that earlier visit.

Source: J. M. Wing and C. Gong, "Testing and Verifying Concurrent Objects" (J. Parallel Distrib. Comput. 17, 1993); G.
Lowe, "Testing for linearizability" (Concurrency and Computation 29, 2017).
"""

from collections.abc import Iterator
from typing import NamedTuple

from kvbus.testing.register import INITIAL, NONE_EXCLUDED, OPEN, Entry, State, step
from kvbus.testing.windows import Windows


class SearchResult(NamedTuple):
    """The result of a search: a legal order, or None. ``decided`` is False if the budget was exhausted."""

    order: list[Entry] | None
    decided: bool
    visited: int


class _Choice(NamedTuple):
    """A sequence of entries to take next, and the resulting state. The lowest ``urgency`` is tried first."""

    urgency: int
    numbers: tuple[int, ...]
    state: State


class _Frame(NamedTuple):
    """A backtracking frame: the entry taken, the untried alternatives, and the search state to restore."""

    number: int
    others: list[_Choice]
    state: State
    low: int
    taken: int
    used: int


def search(windows: Windows, budget: int) -> SearchResult:
    """Search for a legal order of all required entries and any subset of the optional ones.

    ``budget`` limits the number of states at which the search branches. Each state is visited once.
    """
    return _Search(windows).run(budget)


class _Search:
    """The state of one search. Required entries are numbered from 0 in call order, followed by the optional ones.

    All required entries with a number below ``low`` have been taken. ``taken`` is a bit set of the other required
    entries that have been taken, offset by ``low``. ``used`` is a bit set of the optional entries that have been taken.
    """

    def __init__(self, windows: Windows) -> None:
        self.entries = [*windows.required, *windows.optional]
        self.count = len(windows.required)
        self.calls = [entry.call for entry in windows.required]
        self.returns = [entry.ret for entry in windows.required]
        # An extra slot is the sentinel of the circular list. Its call rank is later than that of every entry.
        self.calls.append(OPEN)
        self.after = [*range(1, self.count + 1), 0]
        self.before = [self.count, *range(self.count)]
        self.equivalents = _previous_equivalents(windows.optional)
        self.state = INITIAL
        self.low = self.taken = self.used = 0
        self.frames: list[_Frame] = []

    def run(self, budget: int) -> SearchResult:
        tried: dict[tuple[int, int, State], list[int]] = {}
        visited = 0
        while self.after[self.count] != self.count:
            free, others = self.candidates()
            if free is not None:
                self.take(free, self.state, [])
                continue
            if others and self.is_new(tried):
                visited += 1
                if visited > budget:
                    return SearchResult(None, False, budget)
            else:
                others = self.backtrack()
                if not others:
                    return SearchResult(None, True, visited)
            choice = others.pop()
            for number in choice.numbers:
                self.take(number, choice.state, others)
                others = []
        return SearchResult([self.entries[frame.number] for frame in self.frames], True, visited)

    def candidates(self) -> tuple[int | None, list[_Choice]]:
        """Return an eligible read-only entry if there is one. Otherwise return all choices, the most urgent last."""
        state, calls, returns, after, entries = self.state, self.calls, self.returns, self.after, self.entries
        first_return = OPEN
        idle: tuple[int, ...] = ()
        possible: list[tuple[int, State]] = []
        number = after[self.count]
        while calls[number] < first_return:
            if returns[number] < first_return:
                first_return = returns[number]
            entry = entries[number]
            if entry.idle:
                idle += (number,)
            else:
                next_state = step(entry, state)
                if next_state is state:
                    return number, []
                if next_state is not None:
                    possible.append((number, next_state))
            number = after[number]
        others = [self.choice(number, next_state, idle) for number, next_state in possible]
        others += [self.choice(number, next_state, idle) for number, next_state in self.unknown(first_return)]
        if idle:
            final_state = State(entries[idle[-1]].value, state.floor, False, NONE_EXCLUDED)
            others.append(_Choice(min(returns[number] for number in idle), idle, final_state))
        others.sort(key=_urgency, reverse=True)
        return None, others

    def choice(self, number: int, next_state: State, idle: tuple[int, ...]) -> _Choice:
        entry = self.entries[number]
        return _Choice(entry.ret, (*idle, number) if entry.blind else (number,), next_state)

    def unknown(self, first_return: int) -> Iterator[tuple[int, State]]:
        """Yield each eligible write with an unknown outcome, and its resulting state."""
        for position, equivalent in enumerate(self.equivalents):
            entry = self.entries[self.count + position]
            if entry.call > first_return:
                return
            if not self.used >> position & 1 and (equivalent < 0 or self.used >> equivalent & 1):
                next_state = step(entry, self.state)
                if next_state is not None and next_state != self.state:
                    yield self.count + position, next_state

    def is_new(self, tried: dict[tuple[int, int, State], list[int]]) -> bool:
        """Memoize the current position, and return whether it still needs to be explored.

        The result is False if an earlier visit to this position had taken no unknown writes other than those that are
        taken now.
        """
        earlier = tried.setdefault((self.low, self.taken, self.state), [])
        used = self.used
        for mask in earlier:
            if mask & used == mask:
                return False
        earlier.append(used)
        return True

    def take(self, number: int, state: State, others: list[_Choice]) -> None:
        self.frames.append(_Frame(number, others, self.state, self.low, self.taken, self.used))
        self.state = state
        if number >= self.count:
            self.used |= 1 << (number - self.count)
            return
        before, after = self.before[number], self.after[number]
        self.after[before], self.before[after] = after, before
        taken = self.taken | 1 << (number - self.low)
        # Move the trailing one bits of ``taken`` into ``low``.
        full = (~taken & (taken + 1)).bit_length() - 1
        self.low += full
        self.taken = taken >> full

    def backtrack(self) -> list[_Choice]:
        """Backtrack to the latest frame with untried choices and return them. Return an empty list if there is none."""
        while self.frames:
            number, others, self.state, self.low, self.taken, self.used = self.frames.pop()
            if number < self.count:
                before, after = self.before[number], self.after[number]
                self.after[before] = self.before[after] = number
            if others:
                return others
        return []


def _urgency(choice: _Choice) -> int:
    return choice.urgency


def _previous_equivalents(optional: list[Entry]) -> list[int]:
    """For each unknown write, return the index of the previous equivalent write, or -1 if there is none."""
    latest: dict[tuple[object, ...], int] = {}
    equivalents: list[int] = []
    for position, entry in enumerate(optional):
        signature = (entry.value, entry.reads, entry.read_value, entry.exists, entry.seen)
        equivalents.append(latest.get(signature, -1))
        latest[signature] = position
    return equivalents
