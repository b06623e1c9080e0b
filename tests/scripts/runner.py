"""The runner of scripts, which are text files in which commands alternate with their output.

A line that starts with ``#`` is a comment, and a line that starts with ``>`` is a command. All other lines are empty or
are output. The command ``> put n1 cart beer w=3`` calls ``put("n1", "cart", "beer", w="3")`` on the class ``Commands``
in the script's folder, and its output is whatever that method prints.
"""

from contextlib import redirect_stdout
from importlib import import_module
from io import StringIO
from pathlib import Path

FOLDER = Path(__file__).parent
SCRIPTS = sorted(FOLDER.glob("*/*.txt"))


def run(script):
    """Run the commands of the file ``script``, and return its text with the output that they give now."""
    commands = import_module(f"tests.scripts.{script.parent.name}.commands").Commands()
    with redirect_stdout(StringIO()) as text:
        for number, line in enumerate(script.read_text(encoding="utf-8").splitlines(), 1):
            if not line or line.startswith(("#", ">")):
                print(line)
            if line.startswith(">"):
                try:
                    _call(commands, *line[1:].split())
                except Exception as error:
                    error.add_note(f"{script}:{number}: {line}")
                    raise
    return text.getvalue()


def _call(commands, name, *words):
    options = dict(word.split("=", 1) for word in words if "=" in word)
    getattr(commands, name)(*(word for word in words if "=" not in word), **options)


def index_of(name):
    """Return the index of the node ``n1``, ``n2`` and so on."""
    return int(name.removeprefix("n")) - 1


def name_of(index):
    return f"n{index + 1}"
