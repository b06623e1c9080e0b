"""The rules that every option's value follows, whatever its command."""

from copy import copy
from typing import Any

_MAY_BE_EMPTY = ("--ctx", "--start", "--collection", "--key", "--value", "--remove")
"""An empty value of these options names something: a context, a bound, a prefix, a column or a field."""


def check_option_values(command: Any, context: Any, words: list[str]) -> None:
    """Refuse a value that the command would ignore.

    An unset shell variable gives an empty value, which would select a default such as all keys. Of several values for
    one option, the parser would keep only the last.
    """
    options = [each for each in command.get_params(context) if each.param_type_name == "option" and not each.is_flag]
    parser = command.make_parser(context)
    for option in map(copy, options):
        option.multiple = True
        option.add_to_parser(parser, context)
    given, _, _ = parser.parse_args(args=[*words])
    for option in () if context.resilient_parsing else options:
        name, values = option.opts[0], given.get(option.name, ())
        if "" in values and name not in _MAY_BE_EMPTY:
            context.fail(f"{name} is empty; give it a value, or omit the option")
        if len(set(values)) > 1 and not option.multiple:
            context.fail(f"{name} takes one value; run the command once for each")
